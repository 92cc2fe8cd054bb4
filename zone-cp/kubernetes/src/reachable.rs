//! The Pod annotation that lists the services which its application may call.
//! Source: Kuma, `ReachableBackendRefs` in `pkg/plugins/runtime/k8s/controllers/pod_converter.go`.

use serde::Deserialize;
use serde_json::json;
use ursa_model::{
    Kind, Labels,
    kind::dataplane::{ReachableBackendRef, ReachableBackends},
};

pub(super) const ANNOTATION: &str = "kuma.io/reachable-backends";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
    refs: Option<Vec<Item>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Item {
    kind: String,
    name: String,
    namespace: String,
    port: Option<u32>,
    labels: Labels,
}

/// A mistake in the annotation. The text is for the user.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("annotation {ANNOTATION} must be like `refs: [{{kind: MeshService, name: backend}}]`: {0}")]
pub(super) struct Error(String);

/// Parses the annotation, which is YAML. An empty one lists no service, as in Kuma.
pub(super) fn parse(text: &str) -> Result<ReachableBackends, Error> {
    let wrong = |why: &dyn std::fmt::Display| Error(why.to_string());
    let options = serde_saphyr::options! { with_snippet: false, coerce_quoted_scalars: true };
    let list: Option<List> = serde_saphyr::from_str_with_options(text, options).map_err(|why| {
        // The parser's messages for a wrong port and for a repeated key speak of its own types and options.
        match ursa_runtime::document::from_yaml(text) {
            Err(why) => wrong(&why),
            Ok(_) => wrong(&why.to_string().replace("invalid u32", "`port` must be a number")),
        }
    })?;
    let refs = list
        .and_then(|list| list.refs)
        .into_iter()
        .flatten()
        .map(|item| ReachableBackendRef {
            kind: item.kind,
            name: item.name,
            namespace: item.namespace,
            port: item.port,
            labels: item.labels,
        });
    let backends = ReachableBackends { refs: refs.collect() };
    // Validate the list as part of a dummy Dataplane, so that the Dataplane's rules apply.
    let networking =
        json!({"address": "10.0.0.1", "gateway": {"type": "DELEGATED"}, "transparentProxying": {"reachableBackends": backends}});
    let written = Kind::Dataplane
        .written(&json!({"networking": networking}))
        .map_err(|found| wrong(&found))?;
    if written.harmful.is_empty() {
        Ok(backends)
    } else {
        Err(wrong(&written.harmful))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reachable_backends_parse_in_kumas_formats_and_errors_are_named() {
        let text = "\u{feff}refs:\r\n- kind: MeshService\r\n  name: redis\r\n  namespace: shop\r\n  port: 6379\r\n- {kind: MeshMultiZoneService, labels: {team: a}}\r\n";
        let refs = parse(text).unwrap().refs;
        assert_eq!((&*refs[0].namespace, refs[0].port, refs[1].labels.len()), ("shop", Some(6379), 1));
        let quoted = parse(r#"refs: [{kind: MeshService, name: redis, port: "6379"}]"#).unwrap();
        assert_eq!(quoted.refs[0].port, Some(6379));
        for empty in ["", "{}", "refs: []", "refs:"] {
            assert_eq!(parse(empty), Ok(ReachableBackends::default()), "{empty:?}");
        }
        assert!(!parse("refs: []\nrefs: []").unwrap_err().to_string().contains("DuplicateKeyPolicy"));
        for (text, word) in [
            ("backend", ANNOTATION),
            ("ref: []", "ref"),
            ("refs: [{kind: MeshService, name: a, port: http}]", "`port` must be a number"),
            ("refs: [{kind: MeshService, nmae: a}]", "nmae"),
            ("refs: [{kind: Service, name: a}]", "kind"),
        ] {
            assert!(parse(text).unwrap_err().to_string().contains(word), "{text}");
        }
    }
}
