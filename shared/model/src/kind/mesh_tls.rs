//! MeshTLS: the TLS versions and ciphers between proxies, and whether an inbound accepts calls without mTLS. Source: Kuma, `pkg/plugins/policies/meshtls`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    ResourceSpec,
    common::{MAX_ITEMS, TargetKind, TargetRef, validate_len, validate_target_ref},
    mesh_external_service::{TlsVersion, TlsVersionRange},
    mesh_traffic_permission::{RequestPathMatch, RequestPathType},
};
use crate::validate::FieldViolations;

/// Sets whether proxies accept callers without mutual TLS, and which TLS versions they use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshTls {
    /// The proxies that the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The settings for inbound traffic.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<TlsRule>,
}

/// A rule that applies to all inbound traffic. Unlike the rules of some other policies, it has no `matches` field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsRule {
    #[serde(default)]
    pub default: TlsConf,
}

/// TLS settings. Versions and ciphers can be set only for the whole mesh, because both ends of a connection must agree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TlsConf {
    /// The allowed TLS versions. Default: TLS 1.3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_version: Option<TlsVersionRange>,
    /// Ciphers for TLS 1.2. The ciphers of TLS 1.3 are not configurable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ciphers: Option<Vec<TlsCipher>>,
    /// Whether callers need mutual TLS. Default: `Strict`, which accepts only callers of the mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<MtlsMode>,
    /// Paths at which a `Strict` port lets a GET request in without mutual TLS, such as `/metrics`. The lists of all policies add up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plain_text_paths: Vec<String>,
}

/// Checks an item of [`TlsConf::plain_text_paths`]. Proxies compare it with a request's path as the caller has spelt it.
///
/// # Errors
/// No request has this path, or callers could spell it in several ways.
pub fn check_plain_text_path(path: &str) -> Result<(), &'static str> {
    if !path
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/-._~:@,=+$&".contains(&byte))
    {
        return Err("must be one path, of letters, digits and the characters /-._~:@,=+$&");
    }
    let (kind, value) = (RequestPathType::Exact, path.to_owned());
    RequestPathMatch { kind, value }.check()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MtlsMode {
    /// The inbound also accepts callers that do not use the mesh's mTLS.
    Permissive,
    Strict,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsCipher {
    #[serde(rename = "ECDHE-ECDSA-AES128-GCM-SHA256")]
    EcdsaAes128,
    #[serde(rename = "ECDHE-ECDSA-AES256-GCM-SHA384")]
    EcdsaAes256,
    #[serde(rename = "ECDHE-ECDSA-CHACHA20-POLY1305")]
    EcdsaChacha20,
    #[serde(rename = "ECDHE-RSA-AES128-GCM-SHA256")]
    RsaAes128,
    #[serde(rename = "ECDHE-RSA-AES256-GCM-SHA384")]
    RsaAes256,
    #[serde(rename = "ECDHE-RSA-CHACHA20-POLY1305")]
    RsaChacha20,
}

impl TlsCipher {
    /// Returns the cipher's OpenSSL name, which Envoy uses too.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::EcdsaAes128 => "ECDHE-ECDSA-AES128-GCM-SHA256",
            Self::EcdsaAes256 => "ECDHE-ECDSA-AES256-GCM-SHA384",
            Self::EcdsaChacha20 => "ECDHE-ECDSA-CHACHA20-POLY1305",
            Self::RsaAes128 => "ECDHE-RSA-AES128-GCM-SHA256",
            Self::RsaAes256 => "ECDHE-RSA-AES256-GCM-SHA384",
            Self::RsaChacha20 => "ECDHE-RSA-CHACHA20-POLY1305",
        }
    }

    fn is_for_ecdsa(self) -> bool {
        matches!(self, Self::EcdsaAes128 | Self::EcdsaAes256 | Self::EcdsaChacha20)
    }
}

impl TlsConf {
    fn validate(&self, at: &str, is_of_mesh: bool, out: &mut FieldViolations) {
        let ciphers = self.tls_ciphers.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.tlsCiphers"), ciphers, MAX_ITEMS, out);
        validate_len(&format!("{at}.plainTextPaths"), &self.plain_text_paths, MAX_ITEMS, out);
        for (i, path) in self.plain_text_paths.iter().enumerate() {
            if let Err(why) = check_plain_text_path(path) {
                out.add(format!("{at}.plainTextPaths[{i}]"), why);
            }
        }
        if !is_of_mesh && !ciphers.is_empty() {
            let reason = "tlsCiphers can only be defined with top level targetRef kind: Mesh";
            out.add(format!("{at}.tlsCiphers"), reason);
        }
        match &self.tls_version {
            Some(_) if !is_of_mesh => {
                let reason = "tlsVersion can only be defined with top level targetRef kind: Mesh";
                out.add(format!("{at}.tlsVersion"), reason);
            }
            Some(version) => version.validate(&format!("{at}.tlsVersion"), out),
            None => {}
        }
    }

    /// Rejects settings under which proxies could not connect to each other.
    fn validate_written(&self, at: &str, out: &mut FieldViolations) {
        let newest = self.tls_version.and_then(|version| version.max);
        match newest {
            Some(TlsVersion::V10 | TlsVersion::V11) => {
                let reason = "must be at least TLS12: no cipher supports older versions";
                out.add(format!("{at}.tlsVersion.max"), reason);
            }
            Some(TlsVersion::V12) => {
                let ciphers = self.tls_ciphers.as_deref().unwrap_or_default();
                if !ciphers.is_empty() && !ciphers.iter().any(|cipher| cipher.is_for_ecdsa()) {
                    let reason = "must include an ECDSA cipher, because workloads have ECDSA keys";
                    out.add(format!("{at}.tlsCiphers"), reason);
                }
            }
            Some(TlsVersion::Auto | TlsVersion::V13) | None => {}
        }
    }
}

impl ResourceSpec for MeshTls {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            let kinds = [TargetKind::Mesh, TargetKind::Dataplane];
            validate_target_ref("targetRef", target, &kinds, !self.rules.is_empty(), out);
        }
        let is_of_mesh = self.target_ref.as_ref().is_none_or(|target| target.kind == TargetKind::Mesh);
        validate_len("rules", &self.rules, MAX_ITEMS, out);
        for (i, rule) in self.rules.iter().enumerate() {
            rule.default.validate(&format!("rules[{i}].default"), is_of_mesh, out);
        }
    }

    fn validate_written(&self, _: &Value, out: &mut FieldViolations) {
        for (i, rule) in self.rules.iter().enumerate() {
            rule.default.validate_written(&format!("rules[{i}].default"), out);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshTLS.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    fn of(target: &str, conf: Value) -> Value {
        json!({"targetRef": {"kind": target}, "rules": [{"default": conf}]})
    }

    #[test]
    fn spec_with_every_field_round_trips() {
        let ciphers = json!([
            "ECDHE-ECDSA-AES128-GCM-SHA256",
            "ECDHE-ECDSA-AES256-GCM-SHA384",
            "ECDHE-ECDSA-CHACHA20-POLY1305",
            "ECDHE-RSA-AES128-GCM-SHA256",
            "ECDHE-RSA-AES256-GCM-SHA384",
            "ECDHE-RSA-CHACHA20-POLY1305"
        ]);
        let all = of(
            "Mesh",
            json!({"mode": "Strict", "tlsCiphers": ciphers, "tlsVersion": {"min": "TLS12", "max": "TLSAuto"}}),
        );
        assert_eq!(canonical(all.clone()), Ok(all));
        let mode = json!({"targetRef": {"kind": "Dataplane", "sectionName": "http"}, "rules": [{"default": {"mode": "Permissive"}}]});
        assert_eq!(canonical(mode.clone()), Ok(mode));
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        for (spec, want) in [
            (of("Mesh", json!({"mode": "Lax"})), "rules[0].default.mode"),
            (of("Mesh", json!({"tlsCiphers": ["RC4"]})), "rules[0].default.tlsCiphers[0]"),
            (
                of("Mesh", json!({"tlsVersion": {"min": "TLS13", "max": "TLS12"}})),
                "rules[0].default.tlsVersion.min",
            ),
            (
                of("Dataplane", json!({"tlsVersion": {"min": "TLS13"}})),
                "rules[0].default.tlsVersion",
            ),
            (
                of("Dataplane", json!({"tlsCiphers": ["ECDHE-RSA-AES128-GCM-SHA256"]})),
                "rules[0].default.tlsCiphers",
            ),
            (of("MeshService", json!({})), "targetRef.kind"),
        ] {
            assert_eq!(canonical(spec.clone()).unwrap_err(), [want], "{spec}");
        }
        let of_rsa = json!({"tlsVersion": {"max": "TLS12"}, "tlsCiphers": ["ECDHE-RSA-AES128-GCM-SHA256"]});
        for (conf, want) in [(json!({"tlsVersion": {"max": "TLS11"}}), "tlsVersion.max"), (of_rsa, "tlsCiphers")] {
            let refused = Kind::MeshTLS.written(&of("Mesh", conf)).map(drop).unwrap_err();
            assert_eq!(refused.0[0].field, format!("rules[0].default.{want}"));
        }
    }
}
