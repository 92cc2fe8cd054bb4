//! Measures how the time of `ursactl migrate` grows with the number of services, for a whole export and for four shapes of permissions.
use std::path::Path;

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::report::{MeasurementBound, ScenarioReport};

const SIZES: [usize; 2] = [500, 5000];
/// The ratio of the times for the two sizes.
const RATIO: MeasurementBound = MeasurementBound::strict(15.0);
/// Number of conversions of each input. The fastest counts.
const ROUNDS: usize = 3;
/// The callers in the permission for the whole mesh, and the start of those for each service, as [`permission`] takes them.
const SHAPES: [(&str, &str); 4] = [("!*", ""), ("*", "!* "), ("* !env=dev", ""), ("*", "!")];

/// Runs the benchmark, and adds its results to `report`.
///
/// # Errors
/// If `ursactl` is missing, or does not convert an input.
pub async fn run(bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step(&format!("Conversions of {} and {} services", SIZES[0], SIZES[1]));
    let shapes = SHAPES
        .into_iter()
        .map(|shape| (format!("permissions {shape:?}"), SIZES.map(|size| permissions(size, shape))));
    for (name, [few, many]) in [("an export".to_owned(), SIZES.map(export))].into_iter().chain(shapes) {
        let (few, many) = (seconds(bin, data, &few).await?, seconds(bin, data, &many).await?);
        report.judge(&format!("{name}, ratio"), many / few, RATIO, &format!("{few:.2} s and {many:.2} s"));
    }
    Ok(())
}

async fn seconds(bin: &Path, data: &Path, documents: &[Value]) -> anyhow::Result<f64> {
    let (program, input, output) = (bin.join("ursactl"), data.join("kuma.yaml"), data.join("converted"));
    let mesh =
        json!({"type": "Mesh", "name": "default", "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}});
    std::fs::write(
        &input,
        Vec::from_iter([&mesh].into_iter().chain(documents).map(Value::to_string)).join("\n---\n"),
    )?;
    // Only an export lists all services. For other files, a permission that others overrule rightly needs work by hand.
    let is_export = documents.iter().any(|document| document.get("creationTime").is_some());
    let mut fastest = f64::INFINITY;
    for _ in 0..ROUNDS {
        let (began, mut command) = (Instant::now(), tokio::process::Command::new(&program));
        command
            .args(["migrate", "--file"])
            .arg(&input)
            .arg("--to")
            .arg(&output)
            .kill_on_drop(true);
        let run = command
            .output()
            .await
            .with_context(|| format!("cannot run {}", program.display()))?;
        fastest = fastest.min(began.elapsed().as_secs_f64());
        anyhow::ensure!(
            run.status.success() && !(is_export && output.join("by-hand").exists()),
            "see the report in {}: {}",
            output.display(),
            String::from_utf8_lossy(&run.stderr)
        );
        std::fs::remove_dir_all(&output)?;
    }
    Ok(fastest)
}

/// Returns the reference for `*`, `KEY=VALUE` or the name of a service.
fn reference(text: &str) -> Value {
    match text.split_once('=') {
        Some((key, value)) => json!({"kind": "MeshSubset", "tags": {key: value}}),
        None if text == "*" => json!({"kind": "Mesh"}),
        None => json!({"kind": "MeshService", "name": text}),
    }
}

fn policy(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, "spec": spec})
}

/// Returns a permission with an entry for each word of `callers`. A leading `!` denies.
fn permission(name: &str, target: &str, callers: &str) -> Value {
    let from = Value::from_iter(callers.split(' ').map(|word| {
        let (action, caller) = word.strip_prefix('!').map_or(("Allow", word), |caller| ("Deny", caller));
        json!({"targetRef": reference(caller), "default": {"action": action}})
    }));
    policy("MeshTrafficPermission", name, json!({"targetRef": reference(target), "from": from}))
}

fn proxy(service: &str, mut tags: Value) -> Value {
    tags["kuma.io/service"] = json!(service);
    let networking = json!({"address": "192.0.2.1", "inbound": [{"port": 8080, "tags": tags}]});
    json!({"type": "Dataplane", "mesh": "default", "name": service, "networking": networking})
}

fn permissions(services: usize, (general, own): (&str, &str)) -> Vec<Value> {
    let mut all = vec![permission("general", "*", general)];
    for number in 0..services {
        let (name, callers) = (format!("s{number}"), format!("{own}s{} s{}", number / 2, (number + 1) % services));
        let env = ["prod", "dev"][number % 2];
        all.extend([proxy(&name, json!({"env": env})), permission(&name, &name, &callers)]);
    }
    all
}

/// Returns an export in which each service has two proxies, a permission, a timeout and a route to a subset.
fn export(services: usize) -> Vec<Value> {
    let mut all = Vec::new();
    for number in 0..services {
        let [own, next] = [number, (number + 1) % services].map(|number| format!("s{number}"));
        for zone in ["east", "west"] {
            let mut exported = proxy(&own, json!({"kuma.io/protocol": "http", "v": zone, "kuma.io/zone": zone}));
            exported["creationTime"] = json!("2026-01-01T00:00:00Z");
            all.push(exported);
        }
        let timeouts = json!([
            {"targetRef": reference(&own), "default": {"idleTimeout": "1s"}}, {"targetRef": reference("*"), "default": {"connectionTimeout": "1s"}},
        ]);
        let subset = json!({"kind": "MeshServiceSubset", "name": own, "tags": {"v": "east"}});
        let rule = json!({"matches": [{"method": "GET"}], "default": {"backendRefs": [subset]}});
        all.extend([
            permission(&own, &own, &next),
            policy("MeshTimeout", &own, json!({"targetRef": reference(&next), "to": timeouts})),
            policy(
                "MeshHTTPRoute",
                &own,
                json!({"to": [{"targetRef": reference(&own), "rules": [rule]}]}),
            ),
        ]);
    }
    all
}
