//! Permissions: the lists that examples become, and the properties of random meshes. `chaos-tests` compares these meshes with a real Kuma.
use serde_json::{Value, json};
use ursa_migrate::access::calls;
use ursa_migrate::{ConversionStatus, MigrationResult};
use ursa_model::Kind;

use self::meshes::{PROXIES, RandomMeshGenerator, SERVICE, convert, mesh};

mod meshes;

/// Returns the reference for `*`, `KEY=VALUE` or the name of a service.
fn reference(text: &str) -> Value {
    match text.split_once('=') {
        Some((key, value)) => json!({"kind": "MeshSubset", "tags": {key: value}}),
        None if text == "*" => json!({"kind": "Mesh"}),
        None => json!({"kind": "MeshService", "name": text}),
    }
}

/// Returns a permission with an entry for each word of `callers`. A leading `!` denies.
fn policy(name: &str, target: &str, callers: &str) -> Value {
    let from = Value::from_iter(callers.split(' ').map(|word| {
        let (action, caller) = word.strip_prefix('!').map_or(("Allow", word), |caller| ("Deny", caller));
        json!({"targetRef": reference(caller), "default": {"action": action}})
    }));
    json!({"type": "MeshTrafficPermission", "mesh": "default", "name": name, "spec": {"targetRef": reference(target), "from": from}})
}

fn old_policy(name: &str, target: &str, caller: &str) -> Value {
    let (sources, destinations) = (json!([{"match": {SERVICE: caller}}]), json!([{"match": {SERVICE: target}}]));
    json!({"type": "TrafficPermission", "mesh": "default", "name": name, "sources": sources, "destinations": destinations})
}

fn proxy(service: &str, env: &str) -> Value {
    let networking = json!({"address": "192.0.2.1", "inbound": [{"port": 8080, "tags": {SERVICE: service, "env": env}}]});
    json!({"type": "Dataplane", "mesh": "default", "name": format!("{service}-{env}"), "networking": networking})
}

/// Describes each new permission as `LABELS: CALLERS`, with the callers written as for [`policy`].
fn lists(migration: &MigrationResult) -> Vec<String> {
    let mut all = Vec::new();
    for new in migration.resources.iter().filter(|new| new.kind == Kind::MeshTrafficPermission) {
        let labels = new.spec["targetRef"]["labels"].as_object().into_iter().flatten();
        let mut text = Vec::from_iter(labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap()))).join(",") + ":";
        for rule in new.spec["rules"].as_array().unwrap() {
            for (list, sign) in [("deny", "!"), ("allow", ""), ("allowWithShadowDeny", "~")] {
                for entry in rule["default"][list].as_array().into_iter().flatten() {
                    let star = if entry["spiffeID"]["type"] == "Prefix" { "*" } else { "" };
                    let sni = entry["sni"]["value"].as_str().map(|sni| format!("@{sni}")).unwrap_or_default();
                    text += &format!(" {sign}{}{star}{sni}", entry["spiffeID"]["value"].as_str().unwrap());
                }
            }
        }
        all.push(text.replace("spiffe://default/", "").replace("kuma.io/", ""));
    }
    all.sort();
    all
}

fn says(migration: &MigrationResult, words: &str) -> bool {
    Vec::from_iter(migration.report.to_string().split_whitespace())
        .join(" ")
        .contains(words)
}

#[track_caller]
fn check(documents: &[Value], wanted: &[&str], words: &str) -> MigrationResult {
    let migration = convert(documents);
    assert_eq!(lists(&migration), wanted, "{}", migration.report);
    assert!(says(&migration, words), "{}", migration.report);
    migration
}

#[test]
fn specific_allow_beats_a_general_deny() {
    let migration = check(&[policy("nobody", "*", "!*"), policy("web", "db", "web")], &["service=db: web"], "");
    assert!(migration.report.is_safe());
}

#[test]
fn denial_by_tag_becomes_an_allow_list_of_the_other_callers() {
    let documents = [policy("no-dev", "*", "* !env=dev"), proxy("web", "prod"), proxy("other", "dev")];
    check(&documents, &[": web"], "env=dev");
    check(&documents[..1], &[], "does not say which callers have the tags env=dev");
}

#[test]
fn only_the_most_specific_traffic_permission_counts() {
    let documents = [
        old_policy("all", "*", "*"),
        old_policy("web", "db", "web"),
        old_policy("job", "db", "job"),
    ];
    check(
        &documents[..2],
        &[": web", "service=db: web", "service=web: *"],
        "TrafficPermission web overrules it",
    );
    check(&documents[1..], &[], "Kuma obeys only the newer one");
}

#[test]
fn denied_services_stay_denied_although_kuma_lets_them_in() {
    check(&[policy("most", "*", "* !a !b")], &[": !a !b *"], "Kuma 2.14 lets through anyway");
    let documents = [policy("all", "*", "*"), policy("not-a", "db", "!a")];
    check(&documents, &[": *", "service=: !a", "service=db: !a"], "several services");
}

#[test]
fn terminal_shows_every_note_about_access() {
    let mut documents = vec![mesh("STRICT"), policy("p", "db", "!* web")];
    let text = convert(&documents).report.text(ConversionStatus::Changed);
    assert!(
        text.contains("changed  MeshTrafficPermission p") && text.contains("its calls may fail"),
        "{text}"
    );

    documents.extend([proxy("web", "prod"), proxy("db", "prod")]);
    let text = convert(&documents).report.text(ConversionStatus::Changed);
    for note in [
        "same     MeshTrafficPermission p",
        "It needs no `deny`",
        "another port or Service",
        "no export",
    ] {
        assert!(text.contains(note), "{note}: {text}");
    }
    assert!(!text.contains("fail") && !text.contains("Dataplane web-prod"), "{text}");

    documents[2]["creationTime"] = json!("2026-01-01T00:00:00Z");
    let text = convert(&documents).report.text(ConversionStatus::Changed);
    assert!(text.contains("It is not from the export"), "{text}");
}

#[test]
fn last_line_says_that_calls_will_fail() {
    let fails = |documents: &[Value]| {
        let text = convert(documents).report.text(ConversionStatus::Changed);
        text.lines().last().unwrap().starts_with("Calls will fail")
    };
    let by_tag = policy("p", "db", "env=prod");
    assert!(fails(&[mesh("STRICT"), by_tag.clone()]) && fails(&[mesh("STRICT")]));
    assert!(!fails(&[mesh("STRICT"), by_tag.clone(), proxy("web", "prod")]));
    assert!(!fails(&[json!({"type": "Mesh", "name": "default"}), by_tag]));
}

#[test]
fn unknown_proxy_gets_no_target_with_an_empty_label() {
    let documents = [mesh("STRICT"), policy("all", "*", "*"), policy("db", "app=db", "!* web")];
    check(&documents, &[": web", "app=db: web"], "Calls will fail");
}

#[test]
fn shadow_denial_stays_a_shadow_denial() {
    let mut trial = policy("trial", "db", "* web");
    trial["spec"]["from"][0]["default"]["action"] = json!("AllowWithShadowDeny");
    check(&[trial], &["service=db: web ~*"], "shadow denial");
}

#[test]
fn zones_permission_stays_in_its_zone() {
    let mut local = policy("local", "*", "web");
    local["labels"] = json!({"kuma.io/origin": "zone", "kuma.io/zone": "east"});
    check(&[local], &["zone=east: web"], "");
}

#[test]
fn shared_id_with_different_rights_or_unparsable_permission_is_unsafe() {
    let documents = [policy("prod", "*", "env=prod"), proxy("web", "prod"), proxy("web", "dev")];
    assert!(!check(&documents, &[], "one ID have different rights").report.is_safe());
    let mut misspelt = policy("misspelt", "db", "web");
    misspelt["spec"]["targetRef"]["tag"] = json!({"env": "prod"});
    assert!(!check(&[misspelt], &[], "unknown field `tag`").report.is_safe());
}

#[test]
fn permission_for_the_mesh_opens_no_external_service() {
    let networking = json!({"address": "rates.example.com:443"});
    let external =
        json!({"type": "ExternalService", "mesh": "default", "name": "rates", "tags": {SERVICE: "rates"}, "networking": networking});
    let mut documents = vec![mesh("STRICT"), external, policy("job", "*", "job")];
    check(&documents, &["listener-zoneegress=: job", "listener-zoneegress=enabled: *"], "");
    documents[0]["routing"] = json!({"zoneEgress": true});
    documents.push(policy("rates", "rates", "!* web"));
    let migration = convert(&documents);
    let wanted = [
        "listener-zoneegress=: job",
        "listener-zoneegress=enabled: web@sni.extsvc.default.rates.443",
    ];
    assert_eq!(lists(&migration), wanted, "{}", migration.report);
}

#[test]
fn in_random_meshes_nobody_gains_access_and_each_loss_is_reported() {
    let seeds = std::env::var("SEEDS").map_or(100, |seeds| seeds.parse().unwrap());
    let (mut faults, mut allowed, mut kept) = (Vec::new(), 0, 0);
    for seed in 0..seeds {
        let mut generator = RandomMeshGenerator::new(seed, &["east", "east", "west"]);
        let mut documents = [vec![mesh("STRICT")], generator.permissions()].concat();
        let of_folder = convert(&documents);
        documents.extend(generator.proxies());
        let of_export = convert(&documents);
        let mut found = Vec::new();
        for call in calls(&of_export.meshes[0], &of_export.resources).unwrap() {
            allowed += usize::from(call.is_allowed);
            kept += usize::from(call.in_ursa);
            let is_reported = || says(&of_export, "It would refuse") || says(&of_export, "Ursa refuses calls");
            if call.in_ursa != call.is_allowed && (call.in_ursa || !is_reported()) {
                found.push(format!("export: {call:?}"));
            }
        }
        // Later come a service that no permission names, one that some do, a proxy with both, and a new instance of a running service.
        let later: &[&[usize]] = if generator.is_cluster {
            &[&[6], &[5], &[2]]
        } else {
            &[&[6], &[5], &[2], &[6, 5]]
        };
        documents.extend((PROXIES..).zip(later).map(|(number, services)| generator.proxy(number, services)));
        let (grown, new_instance) = (convert(&documents), format!("p{}", PROXIES + 2));
        for (name, migration) in [("folder", &of_folder), ("export", &of_export)] {
            let mut gains = calls(&grown.meshes[0], &migration.resources).unwrap();
            gains.retain(|call| call.in_ursa && call.in_kuma != Some(true) && (name == "folder" || call.caller != new_instance));
            found.extend(
                gains
                    .first()
                    .map(|call| format!("later, by the {name}: {call:?} with {:?}", lists(migration))),
            );
        }
        if !found.is_empty() {
            faults.push(format!("seed {seed}: {found:#?}\n{}", json!(documents)));
        }
    }
    assert!(
        faults.is_empty(),
        "{} faults:\n{}",
        faults.len(),
        faults[..faults.len().min(8)].join("\n")
    );
    println!("{kept} of {allowed} allowed calls are kept");
    assert!(
        allowed > 0 && kept * 100 >= allowed * 95,
        "{kept} of {allowed} allowed calls are kept"
    );
}
