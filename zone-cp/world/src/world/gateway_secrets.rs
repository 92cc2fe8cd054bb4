//! Reads the Secrets that gateways need, once for all proxies: the certificates of MeshGateways, and the client secrets for OpenID Connect.

use std::collections::BTreeMap;

use serde::Deserialize;
use ursa_model::{
    Kind,
    kind::{mesh_gateway::MeshGateway, mesh_jwt::Conf},
};
use ursa_pki::server::ServerCertificate;
use ursa_policy::Policies;
use ursa_state::View;

use crate::{authority, given::SecretText};

/// Longest client secret, in bytes. Providers make some of 30 to 100.
const MAX_CLIENT_SECRET: usize = 1024;

/// The Secrets that gateways use, by name: each one's content, or why it cannot be used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewaySecrets {
    certificates: BTreeMap<String, Certificate>,
    client_secrets: BTreeMap<String, Result<SecretText, String>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Certificate {
    /// The Secret's content. Checking a key takes a millisecond, so the same content is not read again.
    source: Result<SecretBytes, String>,
    read: Result<ServerCertificate, String>,
}

#[derive(Clone, PartialEq, Eq)]
struct SecretBytes(Vec<u8>);

impl std::fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

impl GatewaySecrets {
    pub(super) fn next(&self, mesh: &str, policies: &Policies, view: &View) -> Self {
        let mut next = Self::default();
        let gateways = policies.of(Kind::MeshGateway).iter();
        for gateway in gateways.filter_map(|policy| policy.resource.spec::<MeshGateway>().ok()) {
            for name in gateway.listeners.iter().flat_map(|listener| listener.secrets()) {
                next.certificates
                    .entry(name.to_owned())
                    .or_insert_with(|| self.read_certificate(name, mesh, view));
            }
        }
        let rules = policies.of(Kind::MeshJWT).iter().flat_map(|policy| &policy.rules);
        for conf in rules.filter_map(|rule| Conf::deserialize(rule.conf.as_ref()).ok()) {
            for name in conf.logins().filter_map(|(_, login)| login.client_secret.secret_name()) {
                next.client_secrets.insert(name.to_owned(), client_secret(name, mesh, view));
            }
        }
        next
    }

    fn read_certificate(&self, name: &str, mesh: &str, view: &View) -> Certificate {
        let source = authority::secret(name, mesh, view).map(SecretBytes);
        if let Some(known) = self.certificates.get(name).filter(|known| known.source == source) {
            return known.clone();
        }
        let parse = |SecretBytes(pem)| ServerCertificate::parse(&pem).map_err(|why| format!("Secret {name}: {why}"));
        Certificate {
            read: source.clone().and_then(parse),
            source,
        }
    }

    /// # Errors
    /// Why the Secret cannot be used.
    pub fn certificate(&self, name: &str) -> Result<&ServerCertificate, String> {
        found(name, self.certificates.get(name).map(|certificate| &certificate.read))
    }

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

/// Reads a client secret, which must be one word. It is sent to a server that the policy names, so a private key must never be accepted as one.
fn client_secret(name: &str, mesh: &str, view: &View) -> Result<SecretText, String> {
    let text = authority::secret_text(name, mesh, view)?;
    match (1..=MAX_CLIENT_SECRET).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(SecretText::new(&text)),
        false => Err(format!(
            "Secret {name} must hold only the client secret: one word of at most {MAX_CLIENT_SECRET} characters"
        )),
    }
}
