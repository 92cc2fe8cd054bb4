//! MeshIdentity: which proxies get a SPIFFE identity, how it is named and who issues it. Source: Kuma, `pkg/core/resources/apis/meshidentity/api/v1alpha1`.
//! Validation does not check that the CA can issue certificates. The zone reports that in the status.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    ResourceSpec,
    caller::check_spiffe_id,
    common::{DataSourceKind, SecureDataSource},
    mesh_service::LabelSelector,
    signed_ca::SignedCaConfig,
};
use crate::{duration::GoDuration, kuma_tags, template, validate::FieldViolations};

/// Lifetime of a certificate, unless the MeshIdentity sets one.
const DEFAULT_EXPIRY: Duration = Duration::from_secs(24 * 3600);
/// Minimum certificate lifetime. With a shorter one, renewal would run without pause.
const MIN_EXPIRY: Duration = Duration::from_secs(10);

/// Gives proxies a SPIFFE identity for mutual TLS, and says which CA issues their certificates.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MeshIdentity {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<IdentitySelector>,
    #[serde(rename = "spiffeID", default, skip_serializing_if = "Option::is_none")]
    pub spiffe_id: Option<SpiffeTemplate>,
    /// The issuer of the certificates. Without it, workloads get SPIFFE IDs but no certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider: Option<IdentityProvider>,
}

/// Selects the proxies that get the identity. An absent selector selects no proxy. Empty `matchLabels` select all proxies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentitySelector {
    /// Selects proxies by the labels of their Dataplanes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dataplane: Option<LabelSelector>,
}

/// Variables that a trust domain template may use.
pub const DOMAIN_VARIABLES: [&str; 2] = ["Mesh", "Zone"];
/// Variables that the template of a SPIFFE ID's path may use.
pub const PATH_VARIABLES: [&str; 4] = ["TrustDomain", "Namespace", "ServiceAccount", "Workload"];

/// The templates of a SPIFFE ID's trust domain and path, in Go's template syntax.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SpiffeTemplate {
    /// The template of the trust domain. Default: `{{ .Mesh }}.{{ .Zone }}.mesh.local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust_domain: Option<String>,
    /// The template of the path. The default is `/workload/{{ .Workload }}` on a machine, and for a Pod it is `/ns/{{ .Namespace }}/sa/{{
    /// .ServiceAccount }}`. The path `/{{ .KumaService }}` gives certificates in the form of Kuma 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IdentityProvider {
    /// The type of issuer. Set the corresponding field too.
    #[serde(rename = "type")]
    pub kind: ProviderType,
    /// The zone control plane issues the certificates, with a generated CA or with yours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bundled: Option<BundledProvider>,
    /// Each proxy gets its certificate from the SPIRE agent on its machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spire: Option<SpireProvider>,
    /// Vault or cert-manager signs a CA for each zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extension: Option<ProviderExtension>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpireProvider {
    /// The connection to the SPIRE agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<SpireAgent>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpireAgent {
    /// The timeout for connecting to the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ProviderExtension {
    /// `vault` or `certmanager`.
    #[serde(default)]
    pub name: String,
    /// The extension's own configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProviderType {
    Bundled,
    Spire,
    Extension,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BundledProvider {
    /// Whether the zone creates a MeshTrust with the CA's root. Default: `Enabled`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh_trust_creation: Option<TrustCreation>,
    /// Allows a CA whose certificate is self-signed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub insecure_allow_self_signed: Option<bool>,
    /// Lets each zone generate its own CA. Set either this or `ca`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autogenerate: Option<CaAutogenerate>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<ProvidedCa>,
    /// The settings of the proxies' certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_parameters: Option<CertificateParameters>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrustCreation {
    Enabled,
    Disabled,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaAutogenerate {
    /// Whether the zone generates the CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
}

/// A CA that the operator provides. The certificate may include its chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProvidedCa {
    /// The CA's certificate and its chain, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<SecureDataSource>,
    /// The CA's private key, in PEM, without a passphrase.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_key: Option<SecureDataSource>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateParameters {
    /// Lifetime of a workload certificate. Default 24 h (Kuma: 120 h).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiry: Option<GoDuration>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshIdentityStatus {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<StatusCondition>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusCondition {
    #[serde(rename = "type")]
    pub kind: String,
    /// `True`, `False` or `Unknown`.
    pub status: String,
    #[serde(default)]
    pub reason: String,
    /// Serialized even when empty, because Kuma's schema requires it.
    #[serde(default)]
    pub message: String,
}

impl MeshIdentity {
    /// Returns the CA's certificate and key, if both are inline in the resource.
    pub fn inline_ca(&self) -> Option<(&str, &str)> {
        fn inline(source: Option<&SecureDataSource>) -> Option<&str> {
            let source = source.filter(|source| source.kind == DataSourceKind::InsecureInline)?;
            Some(source.insecure_inline.as_ref()?.value.as_str())
        }
        let ca = self.provider.as_ref()?.bundled.as_ref()?.ca.as_ref()?;
        Some((inline(ca.certificate.as_ref())?, inline(ca.private_key.as_ref())?))
    }

    /// Whether the identity issues certificates in Kuma 2's form, from the label [`kuma_tags::LABEL`].
    pub fn has_kuma_form(&self) -> bool {
        self.spiffe_id.as_ref().and_then(|id| id.path.as_deref()) == Some(kuma_tags::PATH)
    }

    fn provider_of(&self, kind: ProviderType) -> Option<&IdentityProvider> {
        self.provider.as_ref().filter(|provider| provider.kind == kind)
    }

    fn bundled(&self) -> Option<&BundledProvider> {
        self.provider_of(ProviderType::Bundled)?.bundled.as_ref()
    }

    /// Whether each zone generates its own CA for this identity.
    pub fn generates_ca(&self) -> bool {
        self.bundled().is_some_and(|bundled| bundled.ca.is_none())
    }

    /// Whether proxies get their certificates from a SPIRE agent, and not from the zone.
    pub fn is_spire(&self) -> bool {
        self.provider_of(ProviderType::Spire).is_some()
    }

    /// Returns the configuration of the `vault` or `certmanager` extension, which signs each zone's CA. Returns `None` if the identity has
    /// neither extension. Returns the validation errors if the configuration is invalid.
    pub fn signed_ca(&self) -> Option<Result<SignedCaConfig, FieldViolations>> {
        SignedCaConfig::of(self.provider_of(ProviderType::Extension)?.extension.as_ref()?)
    }

    /// Returns `true` if the zone creates the MeshTrust for the identity's CA, and `false` if the operator must create it. Returns `None` if the identity has
    /// no CA in the zone.
    fn trust_creation(&self) -> Option<bool> {
        match self.bundled() {
            Some(bundled) => Some(bundled.mesh_trust_creation != Some(TrustCreation::Disabled)),
            None => Some(self.signed_ca()?.ok()?.creates_trust),
        }
    }

    /// Whether each zone creates a MeshTrust for the identity's CA.
    pub fn creates_trust(&self) -> bool {
        self.trust_creation() == Some(true)
    }

    /// Whether the operator must create the MeshTrust for the identity's CA.
    pub fn needs_given_trust(&self) -> bool {
        self.trust_creation() == Some(false)
    }

    /// Returns the lifetime that the zone gives a workload certificate.
    pub fn certificate_lifetime(&self) -> Duration {
        let written = self.expiry().map(|expiry| expiry.0).filter(|expiry| !expiry.is_zero());
        written.map_or(DEFAULT_EXPIRY, |expiry| expiry.max(MIN_EXPIRY))
    }

    /// The lifetime of a workload certificate, if it is set.
    pub fn expiry(&self) -> Option<GoDuration> {
        match self.bundled() {
            Some(bundled) => bundled.certificate_parameters.as_ref()?.expiry,
            None => self.signed_ca()?.ok()?.expiry,
        }
    }
}

impl ResourceSpec for MeshIdentity {
    fn validate(&self, out: &mut FieldViolations) {
        let Some(provider) = &self.provider else { return };
        match (provider.kind, &provider.bundled) {
            (ProviderType::Bundled, Some(bundled)) => bundled.validate(out),
            (ProviderType::Bundled, None) => out.add("provider.bundled", "must be defined"),
            (ProviderType::Extension, _) if provider.extension.is_none() => out.add("provider.extension", "must be defined"),
            (ProviderType::Spire | ProviderType::Extension, _) => {}
        }
    }

    fn validate_written(&self, _: &Value, out: &mut FieldViolations) {
        let Some(provider) = &self.provider else { return };
        if provider.kind == ProviderType::Spire && provider.spire.is_none() {
            out.add("provider.spire", "must be defined");
        }
        if provider.kind == ProviderType::Extension && provider.extension.as_ref().is_some_and(|e| e.name.is_empty()) {
            out.add("provider.extension.name", "extension name needs to be defined");
        }
    }

    /// Rejects an invalid CA or SPIFFE ID template, because the selected proxies would accept no calls.
    fn validate_new(&self, out: &mut FieldViolations) {
        if let Some(Err(found)) = self.signed_ca() {
            out.0.extend(found.0);
        }
        let Some(written) = &self.spiffe_id else { return };
        if let Some(template) = &written.trust_domain {
            let checked = template::sample(template, &DOMAIN_VARIABLES).and_then(|domain| match domain.contains('/') {
                true => Err("must be a trust domain alone: what follows the slash belongs into path".to_owned()),
                false => check_spiffe_id(&format!("spiffe://{domain}")).map_err(str::to_owned),
            });
            if let Err(reason) = checked {
                out.add("spiffeID.trustDomain", reason);
            }
        }
        if written.path.as_ref().is_some_and(|path| path.contains(".KumaService")) {
            if !self.has_kuma_form() {
                out.add("spiffeID.path", format!("must be exactly {} to use this variable", kuma_tags::PATH));
            } else if self.is_spire() {
                out.add(
                    "spiffeID.path",
                    "SPIRE issues no certificates in Kuma 2's form: use the provider Bundled",
                );
            }
        } else if let Some(template) = &written.path {
            let checked = template::sample(template, &PATH_VARIABLES).and_then(|path| match path.starts_with('/') {
                false => Err("must begin with a slash".to_owned()),
                true => check_spiffe_id(&format!("spiffe://a{path}")).map_err(str::to_owned),
            });
            if let Err(reason) = checked {
                out.add("spiffeID.path", reason);
            }
        }
    }

    fn warn(&self, out: &mut Vec<String>) {
        if self.selector.as_ref().is_none_or(|selector| selector.dataplane.is_none()) {
            out.push("selector selects no proxy: `selector: {dataplane: {matchLabels: {}}}` selects all".to_owned());
        }
    }
}

impl BundledProvider {
    fn validate(&self, out: &mut FieldViolations) {
        let generates = self.autogenerate.as_ref().is_some_and(|a| a.enabled == Some(true));
        match &self.ca {
            Some(_) if generates => out.add("provider.bundled.ca", "must not be defined together with autogenerate"),
            None if !generates => out.add("provider.bundled.ca", "must be defined, unless autogenerate is enabled"),
            None => {}
            Some(ca) => {
                for (at, source) in [("certificate", &ca.certificate), ("privateKey", &ca.private_key)] {
                    match source {
                        Some(source) => source.validate(&format!("provider.bundled.ca.{at}"), out),
                        None => out.add(format!("provider.bundled.ca.{at}"), "must be defined"),
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Kind;

    fn wrong(spec: &Value) -> Vec<String> {
        match Kind::MeshIdentity.written(spec).map(|written| written.harmful) {
            Ok(found) | Err(found) => found.0.into_iter().map(|violation| violation.field).collect(),
        }
    }

    fn bundled(with: Value) -> Value {
        json!({"provider": {"type": "Bundled", "bundled": with}})
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let secret = json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": "a"}});
        let both = json!({"certificate": secret, "privateKey": secret});
        for (spec, fields) in [
            (json!({}), vec![]),
            (bundled(json!({"ca": both})), vec![]),
            // This spec is valid, because Kuma accepts it and sends it to zones. The identity's status will report that it cannot issue
            // certificates.
            (bundled(json!({"autogenerate": {"enabled": true}})), vec![]),
            (bundled(json!({})), vec!["provider.bundled.ca"]),
            (bundled(json!({"autogenerate": {"enabled": false}})), vec!["provider.bundled.ca"]),
            (
                bundled(json!({"autogenerate": {"enabled": true}, "ca": both})),
                vec!["provider.bundled.ca"],
            ),
            (
                bundled(json!({"ca": {"certificate": secret}})),
                vec!["provider.bundled.ca.privateKey"],
            ),
            (
                bundled(json!({"ca": {"certificate": {"type": "File", "file": {"path": "ca.crt"}}, "privateKey": {"type": "EnvVar"}}})),
                vec![
                    "provider.bundled.ca.certificate.file.path",
                    "provider.bundled.ca.privateKey.envVar.name",
                ],
            ),
            (json!({"provider": {"type": "Bundled"}}), vec!["provider.bundled"]),
            (json!({"provider": {"type": "Spire"}}), vec!["provider.spire"]),
            (json!({"provider": {"type": "Spire", "spire": {}}}), vec![]),
            (json!({"provider": {"type": "Extension"}}), vec!["provider.extension"]),
            (
                json!({"provider": {"type": "Extension", "extension": {"name": ""}}}),
                vec!["provider.extension.name"],
            ),
            (
                json!({"provider": {"type": "Extension", "extension": {"name": "x", "config": {"a": [1]}}}}),
                vec![],
            ),
            (
                json!({"spiffeID": {"trustDomain": "{{ .Mesh }}.{{ .Zone", "path": "/a"}}),
                vec!["spiffeID.trustDomain"],
            ),
            (
                json!({"spiffeID": {"trustDomain": "{{ .Mesh }}.local", "path": "/{{ .Workload }"}}),
                vec!["spiffeID.path"],
            ),
            (json!({"spiffeID": {"path": "/app/{{ .Worklaod }}"}}), vec!["spiffeID.path"]),
            (json!({"spiffeID": {"path": "/app/{{ .Workload }}/{{ label \"team\" }}"}}), vec![]),
            (json!({"spiffeID": {"path": kuma_tags::PATH}}), vec![]),
            (json!({"spiffeID": {"path": "/a/{{ .KumaService }}"}}), vec!["spiffeID.path"]),
            (json!({"spiffeID": {"path": "app"}}), vec!["spiffeID.path"]),
            (json!({"spiffeID": {"path": "/app/"}}), vec!["spiffeID.path"]),
            // A trust domain template cannot use the `Workload` variable.
            (
                json!({"spiffeID": {"trustDomain": "{{ .Workload }}.local"}}),
                vec!["spiffeID.trustDomain"],
            ),
            (json!({"spiffeID": {"trustDomain": "Shop.local"}}), vec!["spiffeID.trustDomain"]),
            (json!({"spiffeID": {"trustDomain": "shop.local/app"}}), vec!["spiffeID.trustDomain"]),
            // All violations are reported at once.
            (
                json!({"spiffeID": {"path": "app"}, "provider": {"type": "Spire"}}),
                vec!["provider.spire", "spiffeID.path"],
            ),
        ] {
            assert_eq!(wrong(&spec), fields, "{spec}");
        }
    }

    #[test]
    fn invalid_spiffe_template_is_rejected_only_on_write() {
        let spec = json!({"selector": {"dataplane": {}}, "spiffeID": {"path": "/app/{{ .Worklaod }}"}});
        let written = Kind::MeshIdentity.written(&spec).unwrap();
        assert!(
            written.harmful.to_string().ends_with("did you mean {{ .Workload }}?"),
            "{}",
            written.harmful
        );
        assert_eq!(written.spec["spiffeID"], spec["spiffeID"]);
        assert_eq!((Kind::MeshIdentity.descriptor().canonical)(spec).unwrap(), written.spec);
        assert_eq!(written.warnings, Vec::<String>::new());
        assert!(Kind::MeshIdentity.written(&json!({})).unwrap().warnings[0].starts_with("selector selects no proxy"));
    }

    #[test]
    fn condition_serializes_an_empty_message() {
        let stored = json!({"conditions": [{"type": "Ready", "status": "True", "reason": "Ready"}]});
        let status: MeshIdentityStatus = serde_json::from_value(stored).unwrap();
        let shown = serde_json::to_value(status).unwrap();
        assert_eq!(shown["conditions"][0]["message"], "");
    }

    #[test]
    fn inline_ca_needs_both_certificate_and_key_inline() {
        let inline = |value: &str| json!({"type": "InsecureInline", "insecureInline": {"value": value}});
        let secret = json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": "a"}});
        let read = |key: Value| -> MeshIdentity {
            serde_json::from_value(bundled(json!({"ca": {"certificate": inline("C"), "privateKey": key}}))).unwrap()
        };
        assert_eq!(read(inline("K")).inline_ca(), Some(("C", "K")));
        assert_eq!(read(secret).inline_ca(), None);
    }
}
