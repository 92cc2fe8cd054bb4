//! The zone as a client of Vault's API.

use std::time::Duration;

use axum::{
    Router,
    http::{HeaderMap, StatusCode, Uri},
};
use serde_json::json;
use ursa_model::kind::signed_ca::{CaSigner, VaultIssuer};
use ursa_pki::ca::SigningRequest;
use ursa_zone_cp::signing::{
    signers,
    vault::{VaultClient, VaultSettings},
};

use crate::{envoy::free_addresses, https::PublicCa};

#[tokio::test]
async fn token_of_a_login_is_revoked_although_signing_fails() {
    let (calls, mut called) = tokio::sync::mpsc::unbounded_channel();
    let answer = move |uri: Uri, headers: HeaderMap| async move {
        calls.send((uri.path().to_owned(), headers.contains_key("x-vault-token"))).unwrap();
        match uri.path() {
            "/v1/auth/kubernetes/login" => (StatusCode::OK, json!({"auth": {"client_token": "t"}}).to_string()),
            "/v1/auth/token/revoke-self" => (StatusCode::NO_CONTENT, String::new()),
            _ => (StatusCode::NOT_FOUND, String::new()),
        }
    };
    let (ip, ca, jwt) = (free_addresses().ingress, PublicCa::new(), tempfile::NamedTempFile::new().unwrap());
    let port = ca.serve(&ip, &[], Router::new().fallback(answer)).await;
    let settings = VaultSettings {
        address: format!("https://{ip}:{port}"),
        ca_file: Some(ca.file()),
        jwt_file: jwt.path().into(),
        ..VaultSettings::default()
    };
    let issuer = VaultIssuer {
        mount: "wrong".into(),
        issuer: "default".into(),
    };
    let (request, _) = SigningRequest::new(&"td".parse().unwrap()).unwrap();
    let signed = signers(VaultClient::new(&settings).unwrap(), None)(CaSigner::Vault(issuer), request, Duration::from_secs(60)).await;
    assert!(signed.unwrap_err().contains("404"));
    let last = std::iter::from_fn(|| called.try_recv().ok()).last();
    assert_eq!(last, Some(("/v1/auth/token/revoke-self".to_owned(), true)));
}
