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
use ursa_zone_xds::message;

use super::common::{file, inline_text};
use crate::plan::SdsSecret;

pub(super) fn encode(name: &str, secret: &SdsSecret) -> Message {
    let content = match secret {
        SdsSecret::Identity { chain_pem, key_pem } => Type::TlsCertificate(message!(TlsCertificate {
            certificate_chain: Some(inline_text(chain_pem)),
            private_key: Some(inline_text(key_pem)),
        })),
        SdsSecret::Authorities { pem } => Type::ValidationContext(message!(CertificateValidationContext {
            trusted_ca: Some(inline_text(pem)),
        })),
        SdsSecret::Text(text) => Type::GenericSecret(message!(GenericSecret {
            secret: Some(inline_text(text.expose())),
        })),
        SdsSecret::Files { chain, key } => Type::TlsCertificate(message!(TlsCertificate {
            certificate_chain: Some(file(chain)),
            private_key: Some(file(key)),
        })),
        // The SPIFFE validator picks the bundle by the peer's trust domain, so the CA of one domain
        // cannot sign identities of another.
        SdsSecret::Trust { domains } => Type::ValidationContext(message!(CertificateValidationContext {
            custom_validator_config: Some(message!(TypedExtensionConfig {
                name: "envoy.tls.cert_validator.spiffe".into(),
                typed_config: Some(pack_any(message!(SpiffeCertValidatorConfig {
                    trust_domains: domains
                        .iter()
                        .map(|(name, pem)| message!(TrustDomain {
                            name: name.clone(),
                            trust_bundle: Some(inline_text(pem)),
                        }))
                        .collect(),
                }))),
            })),
        })),
    };
    message!(Message {
        name: name.into(),
        r#type: Some(content),
    })
}
