//! Tests which TLS versions an inbound accepts.

use serde_json::{Value, json};

use super::{
    super::testing::{matched, policies},
    *,
};

fn of(target: &str, conf: Value) -> PolicyIndex {
    policies(
        Kind::MeshTLS,
        [("t", json!({"targetRef": {"kind": target}, "rules": [{"default": conf}]}))],
    )
}

#[test]
fn tls_version_defaults_to_1_3_unless_a_policy_overrides_it() {
    let terms = |policies: &PolicyIndex| TlsParams::of(&matched(policies), policies);
    assert!(terms(&PolicyIndex::default()).is_default());
    use TlsVersion::{V12, V13};
    for (version, want) in [
        (json!({}), (V13, V13)),
        (json!({"min": "TLSAuto", "max": "TLSAuto"}), (V13, V13)),
        (json!({"min": "TLS12"}), (V12, V13)),
        (json!({"min": "TLS10", "max": "TLS13"}), (V12, V13)),
        (json!({"max": "TLS12"}), (V12, V12)),
    ] {
        let terms = terms(&of("Mesh", json!({"tlsVersion": version})));
        assert_eq!((terms.oldest, terms.newest), want, "{version}");
        assert_eq!(terms.of_caller().newest, V13);
    }
}

#[test]
fn proxy_without_inbounds_takes_tls_versions_from_mesh_policies() {
    let (without, with) = (PolicyIndex::default(), of("Mesh", json!({"tlsVersion": {"max": "TLS12"}})));
    let gateway = ursa_policy::ProxyPolicies {
        inbound: Default::default(),
        ..matched(&without)
    };
    assert!(TlsParams::of(&gateway, &without).is_default());
    assert_eq!(TlsParams::of(&gateway, &with).oldest, TlsVersion::V12);
}
