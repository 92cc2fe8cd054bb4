//! MeshTLS: the TLS versions and ciphers between proxies. [`ursa_policy::access`] decides whether an inbound accepts plain text.
//! Source: Kuma, `pkg/plugins/policies/meshtls/plugin`; Envoy, `extensions/transport_sockets/tls/v3/common.proto`.

use std::sync::Arc;

use ursa_model::{
    Kind,
    kind::{common::TargetKind, mesh_external_service::TlsVersion, mesh_tls::TlsConf},
};
use ursa_policy::{ParsedPolicy, PolicyIndex, ProxyPolicies};

use crate::plan::tls::TlsParams;

impl TlsParams {
    /// Returns the TLS versions and ciphers. Only mesh-wide policies can set them, so they are the same for all inbounds.
    pub(crate) fn of(matched: &ProxyPolicies, policies: &PolicyIndex) -> Self {
        let of_inbound = matched
            .inbound
            .values()
            .find_map(|kinds| kinds.get(&Kind::MeshTLS)?.for_all::<TlsConf>());
        let Some(conf) = of_inbound else {
            // A proxy without inbounds has no inbound rules to read the TLS versions from. It only makes outgoing connections, so let it
            // use TLS 1.2 too if any mesh-wide MeshTLS exists.
            let is_of_all = |policy: &Arc<ParsedPolicy>| policy.target.as_ref().is_none_or(|target| target.kind == TargetKind::Mesh);
            let only_calls = matched.inbound.is_empty() && policies.of(Kind::MeshTLS).iter().any(is_of_all);
            return Self {
                oldest: if only_calls { TlsVersion::V12 } else { TlsVersion::V13 },
                ..Self::default()
            };
        };
        // Raise versions below TLS 1.2 to 1.2, because none of the supported ciphers works with the older versions.
        let said = |version: Option<TlsVersion>| version.filter(|v| *v != TlsVersion::Auto).map(|v| v.max(TlsVersion::V12));
        let version = conf.tls_version.unwrap_or_default();
        let newest = said(version.max).unwrap_or(TlsVersion::V13);
        Self {
            oldest: said(version.min).unwrap_or(TlsVersion::V13).min(newest),
            newest,
            ciphers: conf.tls_ciphers.unwrap_or_default(),
        }
    }

    /// Returns the TLS settings for outgoing connections. They always allow TLS 1.3, so that the server chooses the version. Fewer calls
    /// then fail while a changed policy has reached only some proxies.
    pub(crate) fn of_caller(&self) -> Self {
        Self {
            newest: TlsVersion::V13,
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests;
