//! Encodes secrets for SDS.

use envoy_types::{
    pb::envoy::{
        config::core::v3::TypedExtensionConfig,
        extensions::transport_sockets::tls::v3::{
            CertificateValidationContext, GenericSecret, Secret as Message, SpiffeCertValidatorConfig, TlsCertificate, secret::Type,
            spiffe_cert_validator_config::TrustDomain,
        },
    },
    util::pack_any,
};

use super::common::{file, inline_text};
use crate::plan::SdsSecret;

pub(super) fn encode(name: &str, secret: &SdsSecret) -> Message {
    let content = match secret {
        SdsSecret::Identity { chain_pem, key_pem } => Type::TlsCertificate(TlsCertificate {
            certificate_chain: Some(inline_text(chain_pem)),
            private_key: Some(inline_text(key_pem)),
            ..TlsCertificate::default()
        }),
        SdsSecret::Authorities { pem } => Type::ValidationContext(CertificateValidationContext {
            trusted_ca: Some(inline_text(pem)),
            ..CertificateValidationContext::default()
        }),
        SdsSecret::Text(text) => Type::GenericSecret(GenericSecret {
            secret: Some(inline_text(text.expose())),
            ..GenericSecret::default()
        }),
        SdsSecret::Files { chain, key } => Type::TlsCertificate(TlsCertificate {
            certificate_chain: Some(file(chain)),
            private_key: Some(file(key)),
            ..TlsCertificate::default()
        }),
        // The SPIFFE validator picks the bundle by the peer's trust domain, so the CA of one domain
        // cannot sign identities of another.
        SdsSecret::Trust { domains } => Type::ValidationContext(CertificateValidationContext {
            custom_validator_config: Some(TypedExtensionConfig {
                name: "envoy.tls.cert_validator.spiffe".into(),
                typed_config: Some(pack_any(SpiffeCertValidatorConfig {
                    trust_domains: domains
                        .iter()
                        .map(|(name, pem)| TrustDomain {
                            name: name.clone(),
                            trust_bundle: Some(inline_text(pem)),
                            ..TrustDomain::default()
                        })
                        .collect(),
                    ..SpiffeCertValidatorConfig::default()
                })),
            }),
            ..CertificateValidationContext::default()
        }),
    };
    Message {
        name: name.into(),
        r#type: Some(content),
    }
}
