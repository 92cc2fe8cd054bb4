//! A real Kuma 2.14 judges the converter's answer to who may call whom. These tests need the variable `KUMA`.
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use serde_json::{Value, json};
use ursa_migrate::access::{CallAccessDecision, calls};
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{self, WorkloadClient, WorkloadProtocol, WorkloadServer};

use self::beds::{KumaFixture, UrsaFixture};
use self::meshes::{FIRST_PORT, PROXIES, RandomMeshGenerator, SERVICE, SERVICES, convert, mesh};

mod beds;
#[path = "../../../ctl/migrate/tests/it/access/meshes.rs"]
mod meshes;
mod rbac;

/// Whether each call gets in, by caller, server and port.
type Answers = BTreeMap<(String, String, u16), bool>;

/// The distance between a service's port and that of its outbounds.
const OUTBOUNDS: u16 = 12_000;

fn answers(documents: &[Value], answer: fn(&CallAccessDecision) -> bool) -> Answers {
    let migration = convert(documents);
    let all = calls(&migration.meshes[0], &migration.resources).unwrap();
    all.iter()
        .map(|call| ((call.caller.clone(), call.server.clone(), call.port), answer(call)))
        .collect()
}

fn in_kuma(call: &CallAccessDecision) -> bool {
    call.in_kuma.unwrap()
}

/// Evaluates the filters that Kuma generates for each proxy.
async fn by_filters(kuma: &KumaFixture, export: &[Value]) -> Answers {
    let proxies = || export.iter().filter(|resource| resource["type"] == "Dataplane");
    let name = |proxy: &Value| proxy["name"].as_str().unwrap().to_owned();
    let mut all = Answers::new();
    for server in proxies() {
        for (port, listener) in rbac::inbounds(&kuma.config(&name(server)).await.unwrap()) {
            all.extend(proxies().map(|caller| ((name(caller), name(server), port), rbac::admits(listener, &rbac::uris(caller)))));
        }
    }
    all
}

/// Ways to misread a permission. The judge must notice each in some mesh, or the meshes do not test that rule.
const MISREADINGS: [&str; 7] = [
    "order of entries",
    "order of names",
    "origin",
    "namespace",
    "shadow",
    "section",
    "time of creation",
];

fn misread(mut resource: Value, how: &str) -> Value {
    let mut remove = |parent: &str, keys: &[&str]| {
        if let Some(Value::Object(fields)) = resource.pointer_mut(parent) {
            fields.retain(|key, _| !keys.contains(&key.as_str()));
        }
    };
    match how {
        "origin" => remove("/labels", &["kuma.io/origin", "kuma.io/zone"]),
        "namespace" => remove("/labels", &["k8s.kuma.io/namespace", "kuma.io/policy-role"]),
        "shadow" => remove("/labels", &["kuma.io/effect"]),
        "section" => remove("/spec/targetRef", &["sectionName"]),
        "time of creation" => remove("", &["creationTime"]),
        "order of names" => resource["name"] = json!(resource["name"].as_str().unwrap().replace('a', "zz")),
        _ => {
            if let Some(Value::Array(entries)) = resource.pointer_mut("/spec/from") {
                entries.reverse();
            }
        }
    }
    resource
}

#[tokio::test]
#[ignore = "needs Kuma: make test-migration"]
async fn kuma_rbac_filters_match_our_decisions_in_200_random_meshes() {
    let (Some(program), Some(envoy)) = (ursa_test_kit::kuma::find(), ursa_test_kit::envoy::find()) else {
        return;
    };
    ursa_test_kit::network::isolate();
    let kuma = KumaFixture::start(&program).await.unwrap();
    // Kuma shows the configuration only of a proxy that was once connected.
    kuma.replace(&[vec![mesh("STRICT")], callers(&mut RandomMeshGenerator::new(0, &["east"]))].concat())
        .await
        .unwrap();
    drop(kuma.start_sidecars(&envoy).await.unwrap());
    let (mut faults, mut unnoticed, mut counts) = (Vec::new(), MISREADINGS.to_vec(), [0; 2]);
    for seed in 0..std::env::var("SEEDS").map_or(200, |seeds| seeds.parse().unwrap()) {
        let mut generator = RandomMeshGenerator::new(seed, &["east"]);
        let mut mesh = mesh(if seed % 5 == 1 { "PERMISSIVE" } else { "STRICT" });
        if seed % 50 == 49 {
            mesh["mtls"]["enabledBackend"] = json!("");
        }
        let export = kuma
            .replace(&[vec![mesh], generator.permissions(), generator.proxies()].concat())
            .await
            .unwrap();
        let (theirs, ours) = (by_filters(&kuma, &export).await, answers(&export, in_kuma));
        theirs.values().for_each(|gets_in| counts[usize::from(*gets_in)] += 1);
        let mut gains = answers(&export, |call| call.in_ursa);
        gains.retain(|call, gets_in| *gets_in && theirs.get(call) != Some(&true));
        if theirs != ours || !gains.is_empty() {
            let differing = Vec::from_iter(theirs.iter().filter(|(call, answer)| ours.get(*call) != Some(*answer)));
            let shown = Value::from_iter(export.iter().filter(|resource| resource["type"] != "Secret").cloned());
            faults.push(format!("seed {seed}: Kuma says {differing:?}; gains: {gains:?}\n{shown}"));
        }
        unnoticed.retain(|how| {
            let is_permission = |resource: &Value| resource["type"].as_str().unwrap().ends_with("Permission");
            let wrong = export.iter().cloned().map(|resource| {
                if is_permission(&resource) {
                    misread(resource, how)
                } else {
                    resource
                }
            });
            answers(&Vec::from_iter(wrong), in_kuma) == theirs
        });
    }
    println!("Kuma refuses {} calls and allows {}", counts[0], counts[1]);
    assert!(
        faults.is_empty(),
        "{} faults:\n{}",
        faults.len(),
        faults[..faults.len().min(8)].join("\n")
    );
    assert!(unnoticed.is_empty(), "no mesh depends on {unnoticed:?}");
}

/// Returns proxies that share no service, so that each outbound leads to one port.
fn callers(generator: &mut RandomMeshGenerator) -> Vec<Value> {
    let services: [&[usize]; PROXIES] = [&[0, 1], &[2], &[3], &[4]];
    Vec::from_iter(services.iter().enumerate().map(|(number, own)| {
        let mut proxy = generator.proxy(number, own);
        proxy["networking"]["outbound"] = Value::from_iter(services.concat().into_iter().map(|service| {
            let port = FIRST_PORT + usize::from(OUTBOUNDS) + service;
            json!({"address": address(&format!("p{number}")), "port": port, "tags": {SERVICE: SERVICES[service]}})
        }));
        proxy["networking"]["admin"] = json!({"port": 9910 + number});
        proxy
    }))
}

fn address(proxy: &str) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 1, proxy[1..].parse::<u8>().unwrap() + 1)
}

/// Waits until every expected call succeeds. No other call may succeed, neither meanwhile nor afterwards.
async fn check_calls(what: &str, expected: &Answers) {
    let round = async || {
        let calls = expected.iter().map(|(call @ (caller, _, port), gets_in)| async move {
            let caller = WorkloadClient::start(WorkloadProtocol::Http1, SocketAddr::from((address(caller), port + OUTBOUNDS))).await;
            let outcome = caller.call(workloads::CallSpec::default()).await;
            assert!(*gets_in || !outcome.is_ok(), "{what}: {call:?} got in");
            (*gets_in && !outcome.is_ok()).then(|| format!("{call:?}: {:?} {:?}", outcome.status, outcome.failure))
        });
        Vec::from_iter(futures::future::join_all(calls).await.into_iter().flatten())
    };
    for _ in 0..2 {
        wait::for_state(what, &round, Vec::is_empty).await;
    }
}

#[tokio::test]
#[ignore = "needs Kuma: make test-migration"]
async fn real_calls_match_our_decisions_before_and_after_migration() {
    let (Some(program), Some(envoy)) = (ursa_test_kit::kuma::find(), ursa_test_kit::envoy::find()) else {
        return;
    };
    let Some(bin) = crate::programs(&["global-cp", "zone-cp", "dataplane"]) else {
        return;
    };
    ursa_test_kit::network::isolate();
    // Kuma cannot serve an HTTP and a TCP inbound from one port of the application.
    let _http = WorkloadServer::start("application", WorkloadProtocol::Http1, (Ipv4Addr::UNSPECIFIED, 18080).into()).await;
    let _tcp = WorkloadServer::start("application", WorkloadProtocol::Http1, (Ipv4Addr::UNSPECIFIED, 18081).into()).await;
    // Take one mesh for each form of permission. In the last two, Kuma lets a denied caller in.
    for (form, has_leak) in [
        ("/sources", false),
        ("/spec/from", false),
        ("/spec/from", true),
        ("/spec/rules", true),
    ] {
        let mut samples = (0..).map(|seed| {
            let mut generator = RandomMeshGenerator::new(seed, &["east"]);
            generator.is_cluster = false;
            let mut permissions = generator.permissions();
            permissions.retain(|permission| permission.pointer(form).is_some());
            (seed, [vec![mesh("STRICT")], permissions, callers(&mut generator)].concat())
        });
        let is_telling = |documents: &[Value]| {
            let after = answers(documents, |call| call.in_ursa);
            (5..=15).contains(&after.values().filter(|gets_in| **gets_in).count()) && (after != answers(documents, in_kuma)) == has_leak
        };
        let (seed, documents) = samples.find(|(_, documents)| is_telling(documents)).unwrap();
        let kuma = KumaFixture::start(&program).await.unwrap();
        let export = kuma.replace(&documents).await.unwrap();
        let sidecars = kuma.start_sidecars(&envoy).await.unwrap();
        check_calls(&format!("the calls of seed {seed} in Kuma"), &answers(&export, in_kuma)).await;
        drop((sidecars, kuma));
        let ursa = Box::pin(UrsaFixture::start(bin, &envoy, &convert(&export))).await.unwrap();
        check_calls(
            &format!("the calls of seed {seed} in Ursa"),
            &answers(&export, |call| call.is_allowed),
        )
        .await;
        ursa.check_at_rest().await.unwrap();
    }
}
