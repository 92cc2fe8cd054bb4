//! Builds a helpful error, instead of a plain 404, for two cases: a request for a resource kind that only Kuma 2 has, and a request for a
//! subresource that a kind does not have. Ursa has all kinds of Kuma 3.0. This module does no I/O.

use ursa_api::kuma_2;
use ursa_model::{FieldViolations, read::MIGRATE_HINT};

use super::error::Error;

/// Paths of the kinds whose resources have hostnames. Source: Kuma, `pkg/api-server/inspect_mesh_service.go`.
const WITH_HOSTNAMES: [&str; 3] = ["meshservices", "meshexternalservices", "meshmultizoneservices"];
/// The error title for a `_hostnames` request on a kind that has no hostnames. The text is the same as in Kuma.
const NO_HOSTNAMES: &str = r#"only "meshservices,meshexternalservices,meshmultizoneservices" are available for inspection"#;

/// Builds the error for a path that has no route.
pub(crate) fn explain(path: &str) -> Error {
    let parts: Vec<&str> = path.split('/').filter(|p| !p.is_empty()).collect();
    let segment = match parts.as_slice() {
        ["meshes", _, kind, _, "_hostnames"] if !WITH_HOSTNAMES.contains(kind) => {
            return Error::invalid(NO_HOSTNAMES, FieldViolations::default());
        }
        ["meshes", _, segment, ..] => *segment,
        ["meshes", ..] | [] => "",
        [segment, ..] => *segment,
    };
    if let Some((_, name, now)) = kuma_2::KINDS.iter().find(|(p, ..)| *p == segment) {
        return Error::no_kind(format!(
            "{name} is a kind of Kuma 2 that was replaced by {now}; {MIGRATE_HINT}, and GET /_resources lists all kinds of this version"
        ));
    }
    Error::no_route()
}

#[cfg(test)]
mod tests {
    use ursa_model::Kind;

    use super::*;

    #[test]
    fn unsupported_paths_get_an_explanatory_error() {
        for (path, says) in [
            ("/meshes/default/circuit-breakers/x", "replaced by MeshCircuitBreaker"),
            ("/zoneingresses/x", "ZoneIngress is a kind of Kuma 2"),
            ("/meshes/default/nonsense", "nothing at this path"),
            ("/meshes/meshmetrics", "nothing at this path"),
            ("/meshes", "nothing at this path"),
            ("//", "nothing at this path"),
            ("", "nothing at this path"),
        ] {
            let error = explain(path);
            assert!(error.status() == 404 && error.to_string().contains(says), "{path}: {error}");
            assert!(!error.to_string().contains("..."), "it fits: {error}");
        }
        for path in ["/meshes/default/nonsense/x/_hostnames", "/meshes/default/meshmetrics/x/_hostnames"] {
            let error = explain(path);
            assert!(
                error.status() == 400 && error.title().starts_with("only \"meshservices,"),
                "{path}: {error}"
            );
        }
        // `kuma_2::KINDS` must not list a kind that this API still serves.
        assert!(kuma_2::KINDS.iter().all(|(p, ..)| Kind::by_path(p).is_none()));
    }
}
