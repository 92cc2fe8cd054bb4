//! Reads the Secrets that gateways need, once for all proxies: the certificates of MeshGateways, and the client secrets for OpenID Connect.

use std::collections::BTreeMap;

use serde::Deserialize;
use ursa_model::{
    Kind, ResourceKey,
    kind::{mesh_gateway::MeshGateway, mesh_jwt::JwtConf},
};
use ursa_pki::{server::ServerCertificate, trust::TrustBundle};
use ursa_policy::PolicyIndex;
use ursa_state::StoreView;

use crate::{authority, external_sources::SecretText};

/// Maximum length of a client secret, in bytes. Providers generate secrets of 30 to 100 bytes.
const MAX_CLIENT_SECRET: usize = 1024;

/// The Secrets that gateways use, by name: each one's content, or why it cannot be used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewaySecrets {
    certificates: BTreeMap<String, Certificate>,
    client_secrets: BTreeMap<String, Result<SecretText, String>>,
    /// The CA certificates of OpenID Connect providers, in PEM.
    authorities: BTreeMap<String, Result<String, String>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Certificate {
    /// The Secret's raw content. If it is unchanged in the next snapshot, the certificate is not parsed again, because checking a key takes
    /// a millisecond.
    source: Result<SecretBytes, String>,
    /// The last valid certificate from this Secret. It is kept as long as the Secret exists.
    read: Result<ServerCertificate, String>,
    /// Why the Secret's current content was rejected. It is set when `read` holds an earlier certificate.
    refused: Option<String>,
    /// The first MeshGateway that names the Secret.
    gateway: ResourceKey,
}

#[derive(Clone, PartialEq, Eq)]
struct SecretBytes(Vec<u8>);

impl std::fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

impl GatewaySecrets {
    pub(super) fn next(&self, mesh: &str, policies: &PolicyIndex, view: &StoreView) -> Self {
        let mut next = Self::default();
        let gateways = policies.of(Kind::MeshGateway).iter();
        for (key, gateway) in gateways.filter_map(|policy| Some((&policy.resource.key, policy.resource.spec::<MeshGateway>().ok()?))) {
            for name in gateway.listeners.iter().flat_map(|listener| listener.secrets()) {
                next.certificates
                    .entry(name.to_owned())
                    .or_insert_with(|| self.read_certificate(name, key, view));
            }
        }
        let rules = policies.of(Kind::MeshJWT).iter().flat_map(|policy| &policy.rules);
        for conf in rules.filter_map(|rule| JwtConf::deserialize(rule.conf.as_ref()).ok()) {
            for name in conf.logins().filter_map(|(_, login)| login.client_secret.secret_name()) {
                next.client_secrets.insert(name.to_owned(), client_secret(name, mesh, view));
            }
            for name in conf.logins().filter_map(|(_, login)| login.ca_cert.as_ref()?.secret_name()) {
                let parse = |pem: String| TrustBundle::parse(&pem).map_err(|why| format!("Secret {name}: {why}"));
                let bundle = authority::secret_text(name, mesh, view).and_then(parse);
                next.authorities.insert(name.to_owned(), bundle.map(|bundle| bundle.to_pem()));
            }
        }
        next
    }

    fn read_certificate(&self, name: &str, gateway: &ResourceKey, view: &StoreView) -> Certificate {
        let source = authority::secret(name, gateway.mesh(), view).map(SecretBytes);
        let (known, gateway) = (self.certificates.get(name), gateway.clone());
        if let Some(known) = known.filter(|known| known.source == source) {
            return Certificate { gateway, ..known.clone() };
        }
        let parse = |SecretBytes(pem)| ServerCertificate::parse(&pem).map_err(|why| format!("Secret {name}: {why}"));
        let last_good = known.and_then(|known| known.read.as_ref().ok()).filter(|_| source.is_ok());
        let (read, refused) = match (source.clone().and_then(parse), last_good) {
            (Err(why), Some(last_good)) => (Ok(last_good.clone()), Some(why)),
            (read, _) => (read, None),
        };
        Certificate {
            source,
            read,
            refused,
            gateway,
        }
    }

    /// The certificates that gateways serve, each with the name of its Secret and a MeshGateway that names it.
    pub fn served(&self) -> impl Iterator<Item = (&str, &ResourceKey, &ServerCertificate)> {
        let all = self.certificates.iter();
        all.filter_map(|(name, known)| Some((name.as_str(), &known.gateway, known.read.as_ref().ok()?)))
    }

    /// Returns why the current content of a Secret was rejected, if [`Self::certificate`] still
    /// returns an earlier certificate.
    pub fn refused_renewal(&self, name: &str) -> Option<&str> {
        self.certificates.get(name)?.refused.as_deref()
    }

    /// Returns the CA certificates, in PEM, from a Secret that an OpenID Connect login configuration names as its `caCert`.
    ///
    /// # Errors
    /// Why the Secret cannot be used.
    pub fn authorities(&self, name: &str) -> Result<&String, String> {
        found(name, self.authorities.get(name))
    }

    /// Returns the server certificate in a Secret.
    ///
    /// # Errors
    /// Why the Secret cannot be used.
    pub fn certificate(&self, name: &str) -> Result<&ServerCertificate, String> {
        found(name, self.certificates.get(name).map(|certificate| &certificate.read))
    }

    /// Returns the client secret in a Secret.
    ///
    /// # Errors
    /// Why the Secret cannot be used.
    pub fn client_secret(&self, name: &str) -> Result<&SecretText, String> {
        found(name, self.client_secrets.get(name))
    }
}

fn found<'a, T>(name: &str, read: Option<&'a Result<T, String>>) -> Result<&'a T, String> {
    read.ok_or_else(|| format!("Secret {name} was not read"))?
        .as_ref()
        .map_err(Clone::clone)
}

/// Reads an OpenID Connect client secret, which must not contain white space. This rule rejects PEM private keys. That matters because the
/// value is sent to a server that the policy's author chooses.
fn client_secret(name: &str, mesh: &str, view: &StoreView) -> Result<SecretText, String> {
    let text = authority::secret_text(name, mesh, view)?;
    match (1..=MAX_CLIENT_SECRET).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(SecretText::new(&text)),
        false => Err(format!(
            "Secret {name} must hold only the client secret: one word of at most {MAX_CLIENT_SECRET} characters"
        )),
    }
}
