//! Fuzz targets for REST API bodies, and for the resources that control planes send each other.
use serde_json::Value;
use ursa_fuzz::{FuzzCheckResult, FuzzTarget, ParseOutcome};
use ursa_model::kind::SpecEncoding;
use ursa_model::{Kind, KindScope, Labels, wire};
use ursa_runtime::{document, text};

use super::{of_text, same};

/// Seed inputs: the demo's resources. The examples of a manual page are added to them.
const RESOURCES: [&str; 8] = [
    include_str!("../../../../deploy/demo/mesh-identity.yaml"),
    include_str!("../../../../deploy/demo/allow-frontend.yaml"),
    include_str!("../../../../deploy/demo/mesh-http-route-header.yaml"),
    include_str!("../../../../deploy/demo/mesh-rate-limit.yaml"),
    include_str!("../../../../deploy/demo/mesh-fault-injection.yaml"),
    include_str!("../../../../deploy/demo/dataplanes/frontend-east.yaml"),
    include_str!("../../../../deploy/demo/names/mesh-external-service.yaml"),
    include_str!("../../../../deploy/demo/names/mesh-load-balancing-strategy.yaml"),
];
const PAGE: &str = include_str!("../../../../docs/reference/policies.md");

fn seeds() -> Vec<Value> {
    let examples = PAGE.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
    let documents = RESOURCES
        .into_iter()
        .chain(examples)
        .filter_map(|text| document::all_from_yaml(text).ok());
    // Keep only resources, because the page also shows configurations of other programs.
    let is_resource = |document: &Value| document["type"].as_str().is_some_and(|kind| kind.parse::<Kind>().is_ok());
    documents.flatten().filter(is_resource).collect()
}

/// The fuzz target for YAML and JSON request bodies.
pub fn documents() -> FuzzTarget {
    let check = |input: &[u8]| -> FuzzCheckResult {
        let text = match text::decode(input) {
            Ok(text) => text,
            Err(why) => return Ok(ParseOutcome::refused(why)),
        };
        if let Ok(value) = document::from_json(&text) {
            same("JSON", &Ok(&value), &document::from_json(&value.to_string()).as_ref())?;
        }
        let all = document::all_from_yaml(&text);
        let value = match document::from_yaml(&text) {
            Ok(value) => value,
            Err(why) => return Ok(ParseOutcome::Refused(why)),
        };
        if all.is_err() {
            return Err("it is a document, and no list of documents".to_owned());
        }
        let written = serde_saphyr::to_string(&value).map_err(|error| format!("it cannot be written: {error}"))?;
        same("YAML", &Ok(&value), &document::from_yaml(&written).as_ref())?;
        Ok(ParseOutcome::Accepted)
    };
    let mut seeds: Vec<Vec<u8>> = RESOURCES.iter().map(|text| text.as_bytes().to_vec()).collect();
    seeds.push(b"a: &x [1, 'b', \"c\\n\", 1.5e3, true, null]\nb: *x\nc: |\n  d\n  e\nf: >-\n  g\n\n  h\n".to_vec());
    seeds.push(br#"{"a": [1, "b", {"c": null}], "d": -1.5e-3}"#.to_vec());
    FuzzTarget {
        seeds,
        words: "--- ... &a *a !!str <<: >- null yes 0x1f 1_000 .inf .nan",
        check: Box::new(check),
    }
}

/// The fuzz target for a resource, as the API reads it and as another control plane receives it.
pub fn resources() -> FuzzTarget {
    let check = |text: &str| -> FuzzCheckResult {
        let document = match document::from_json(text) {
            Ok(document) => document,
            Err(why) => return Ok(ParseOutcome::Refused(why)),
        };
        let kind: Kind = match document["type"].as_str().unwrap_or_default().parse() {
            Ok(kind) => kind,
            Err(why) => return Ok(ParseOutcome::refused(why)),
        };
        let is_json = matches!(kind.descriptor().encoding, SpecEncoding::Json);
        let spec = if is_json { &document["spec"] } else { &document };
        let written = match kind.written(spec) {
            Ok(written) => written.spec,
            Err(why) => return Ok(ParseOutcome::Refused(format!("{why:?}"))),
        };
        let again = kind
            .written(&written)
            .map_err(|why| format!("what is stored is refused when it is written again: {why:?}\n{written}"))?;
        same("stored and written again", &written, &again.spec)?;
        let canonical =
            (kind.descriptor().canonical)(written.clone()).map_err(|why| format!("what is stored cannot be read: {why:?}\n{written}"))?;
        same("stored and read", &written, &canonical)?;
        let mesh = if kind.descriptor().scope == KindScope::Mesh {
            "default"
        } else {
            ""
        };
        let sent = wire::encode(kind, mesh, "a", &Labels::default(), &written, None)
            .map_err(|why| format!("it cannot be sent: {why}\n{written}"))?;
        let got = wire::decode(kind, wire::RESOURCE_TYPE_URL, &sent)
            .map_err(|why| format!("another control plane refuses it: {why}\n{written}"))?;
        same("sent to another control plane", &written, &got.spec)?;
        Ok(ParseOutcome::Accepted)
    };
    FuzzTarget {
        seeds: seeds().iter().map(|value| value.to_string().into_bytes()).collect(),
        words: "Mesh Dataplane MeshService MeshHTTPRoute MeshTCPRoute MeshTimeout MeshRetry MeshAccessLog MeshMetric MeshTLS targetRef kind labels \
            spec default to from rules matches 1s 0s -1s 100% kuma.io/zone Exact Prefix RegularExpression",
        check: of_text(check),
    }
}
