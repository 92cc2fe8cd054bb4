//! Asks HashiCorp Vault to sign a CA. Source: Vault's API documentation, "PKI secrets engine: Sign intermediate", and "Login" of the auth methods
//! Kubernetes and JWT.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use hyper::{HeaderMap, StatusCode, Uri, header::HeaderValue};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ursa_model::kind::signed_ca::{VaultIssuer, is_vault_path};
use ursa_pki::ca::SigningRequest;
use ursa_runtime::{config::ConfigProblems, text, tls, web::HttpsFetcher};

/// Maximum size of a token file, in bytes.
const MAX_TOKEN: u64 = 64 * 1024;
/// Maximum length of Vault's own error in a message, in characters.
const QUOTED: usize = 300;

/// How the zone reaches Vault.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VaultSettings {
    /// Vault's URL, with `https://`. Empty: the zone has no Vault.
    pub address: String,
    /// The CA of Vault's own certificate, PEM. Default: the authorities that this machine trusts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// A namespace of Vault Enterprise.
    pub namespace: String,
    /// File with a Vault token. It is read for each request, so a Vault Agent may replace it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// The role to log in with, together with `jwt_file`. Use it instead of `token_file`.
    pub role: String,
    /// Where the auth method, Kubernetes or JWT, is mounted.
    pub auth_mount: String,
    /// File with the JWT for the login. Default: the token of the Pod's ServiceAccount.
    pub jwt_file: PathBuf,
}

impl Default for VaultSettings {
    fn default() -> Self {
        Self {
            address: String::new(),
            ca_file: None,
            namespace: String::new(),
            token_file: None,
            role: String::new(),
            auth_mount: "kubernetes".to_owned(),
            jwt_file: "/var/run/secrets/kubernetes.io/serviceaccount/token".into(),
        }
    }
}

impl VaultSettings {
    pub fn validate(&self, problems: &mut ConfigProblems) {
        let (has_token, has_role) = (self.token_file.is_some(), !self.role.is_empty());
        if self.address.is_empty() {
            return problems.check(!has_token && !has_role, || "vault.address must be set".into());
        }
        let is_https = self.address.parse::<Uri>().is_ok_and(|url| url.scheme_str() == Some("https"));
        problems.check(is_https, || {
            "vault.address must be a URL such as https://vault.example.com:8200".into()
        });
        problems.check(has_token != has_role, || "vault needs either token_file or role".into());
        problems.check(is_vault_path(&self.auth_mount), || {
            "vault.auth_mount must be a path such as kubernetes".into()
        });
        problems.check(self.namespace.is_empty() || is_vault_path(&self.namespace), || {
            "vault.namespace must be a path such as platform/mesh".into()
        });
    }
}

/// A client of Vault.
#[derive(Clone)]
pub struct VaultClient {
    settings: VaultSettings,
    web: HttpsFetcher,
}

impl VaultClient {
    /// Creates the client, or returns `None` if the settings have no address.
    ///
    /// # Errors
    /// The CA file cannot be used.
    pub fn new(settings: &VaultSettings) -> anyhow::Result<Option<Self>> {
        if settings.address.is_empty() {
            return Ok(None);
        }
        let ca = settings
            .ca_file
            .as_deref()
            .map(tls::read_pem)
            .transpose()
            .context("vault.ca_file")?;
        let trust = tls::public_client_config(ca.as_ref().map(String::as_bytes)).context("vault.ca_file")?;
        Ok(Some(Self {
            settings: settings.clone(),
            web: HttpsFetcher::new(trust),
        }))
    }

    pub(super) async fn sign(&self, issuer: &VaultIssuer, request: &SigningRequest, lifetime: Duration) -> Result<String, String> {
        let path = format!("{}/issuer/{}/sign-intermediate", issuer.mount.trim_matches('/'), issuer.issuer);
        let body = json!({
            "csr": request.csr_pem,
            "common_name": request.common_name,
            "exclude_cn_from_sans": true,
            "uri_sans": request.uri,
            "max_path_length": 0,
            "ttl": format!("{}s", lifetime.as_secs()),
        });
        let token = self.token().await?;
        let answer = self.post(&path, Some(&token), &body).await;
        if self.settings.token_file.is_none()
            && let Err(why) = self.post("auth/token/revoke-self", Some(&token), &json!({})).await
        {
            tracing::warn!("the token of the login at Vault stays valid until it expires: {why}");
        }
        let answer = answer?;
        let data = &answer["data"];
        let above = data["ca_chain"].as_array().into_iter().flatten().chain([&data["issuing_ca"]]);
        let certificates: Vec<&str> = std::iter::once(&data["certificate"])
            .chain(above)
            .filter_map(Value::as_str)
            .collect();
        Ok(certificates.join("\n"))
    }

    /// Returns a Vault token from `token_file`, or logs in. A login token is used for one request
    /// and then revoked, because requests are days apart.
    async fn token(&self) -> Result<String, String> {
        let VaultSettings {
            role,
            auth_mount,
            jwt_file,
            ..
        } = &self.settings;
        if let Some(file) = &self.settings.token_file {
            return read("vault.token_file", file).await;
        }
        let body = json!({"role": role, "jwt": read("vault.jwt_file", jwt_file).await?});
        let answer = self
            .post(&format!("auth/{}/login", auth_mount.trim_matches('/')), None, &body)
            .await?;
        let token = answer["auth"]["client_token"]
            .as_str()
            .ok_or("Vault's answer to the login has no token")?;
        Ok(token.to_owned())
    }

    async fn post(&self, path: &str, token: Option<&str>, body: &Value) -> Result<Value, String> {
        let mut headers = HeaderMap::new();
        let namespace = Some(self.settings.namespace.as_str()).filter(|namespace| !namespace.is_empty());
        for (name, value) in [("x-vault-token", token), ("x-vault-namespace", namespace)] {
            let Some(value) = value else { continue };
            let mut value = HeaderValue::from_str(value).map_err(|_| "vault.token_file must hold only the token")?;
            value.set_sensitive(true);
            headers.insert(name, value);
        }
        let url = format!("{}/v1/{path}", self.settings.address.trim_end_matches('/'));
        let (status, bytes) = self
            .web
            .post(&url, headers, body.to_string())
            .await
            .map_err(|why| why.to_string())?;
        let answer: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if matches!(status, StatusCode::OK | StatusCode::NO_CONTENT) {
            return Ok(answer);
        }
        let errors = answer["errors"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let said: String = errors
            .flat_map(str::split_whitespace)
            .collect::<Vec<_>>()
            .join(" ")
            .chars()
            .take(QUOTED)
            .collect();
        let advice = match status {
            StatusCode::FORBIDDEN if token.is_some() => ". The token must be valid, and its policy must allow update of this path",
            StatusCode::TEMPORARY_REDIRECT => ". Set vault.address to the active node, or turn on request forwarding",
            _ => "",
        };
        Err(format!("Vault answers {path} with {status}: {said}{advice}"))
    }
}

async fn read(setting: &str, path: &Path) -> Result<String, String> {
    let file = path.to_owned();
    let read = tokio::task::spawn_blocking(move || text::read(&file, MAX_TOKEN)).await;
    match read.unwrap_or_else(|why| Err(why.into())) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(why) => Err(format!("{setting}: cannot read {}: {why}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_cannot_work_are_refused() {
        let check = |settings: Value| {
            let mut problems = ConfigProblems::new();
            serde_json::from_value::<VaultSettings>(settings).unwrap().validate(&mut problems);
            problems.into_result().map_err(|why| why.to_string())
        };
        assert_eq!(check(json!({})), Ok(()));
        assert_eq!(check(json!({"address": "https://vault:8200", "role": "ursa"})), Ok(()));
        for (settings, said) in [
            (json!({"role": "ursa"}), "vault.address must be set"),
            (json!({"address": "http://vault:8200", "role": "ursa"}), "https://"),
            (json!({"address": "https://vault"}), "either token_file or role"),
            (json!({"address": "https://vault", "role": "a", "token_file": "/t"}), "either"),
            (
                json!({"address": "https://vault", "role": "a", "auth_mount": "../sys"}),
                "auth_mount",
            ),
        ] {
            let why = check(settings).unwrap_err();
            assert!(why.contains(said), "{why}");
        }
    }
}
