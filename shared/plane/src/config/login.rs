//! Configuration of authentication for the REST API.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use ursa_rest::oidc::OidcSettings;
use ursa_runtime::config::ConfigProblems;

/// How users authenticate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthConfig {
    /// Whether most things can be read without a token, as with Kuma. That includes the credentials in policies. Default false.
    pub anonymous_reads: bool,
    /// Where the node keeps the administrator's token. `admin-user-token` in the data folder is then a link to this file, so that a copy of
    /// the folder lacks the token. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin_token_file: Option<PathBuf>,
    /// The OIDC provider whose tokens are accepted in addition to this control plane's own. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oidc: Option<OidcSettings>,
}

impl AuthConfig {
    pub fn validate(&self, problems: &mut ConfigProblems) {
        let Some(oidc) = &self.oidc else { return };
        problems.check(oidc.issuer_url.starts_with("https://"), || {
            format!("login.oidc.issuer_url must begin with https://, not {:?}", oidc.issuer_url)
        });
        for (name, value) in [
            ("client_id", &oidc.client_id),
            ("username_claim", &oidc.username_claim),
            ("groups_claim", &oidc.groups_claim),
        ] {
            problems.check(!value.is_empty(), || format!("login.oidc.{name} must be set"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_oidc_settings_are_reported_by_field() {
        let found = |oidc| {
            let login = AuthConfig {
                oidc: Some(oidc),
                ..AuthConfig::default()
            };
            let mut problems = ConfigProblems::new();
            login.validate(&mut problems);
            problems.into_result().err().map(|error| error.to_string()).unwrap_or_default()
        };
        let good = OidcSettings {
            issuer_url: "https://login.example.com".into(),
            client_id: "ursa".into(),
            ..OidcSettings::default()
        };
        assert_eq!(found(good.clone()), "");
        let plain = found(OidcSettings {
            issuer_url: "http://login.example.com".into(),
            client_id: String::new(),
            ..good
        });
        assert!(
            plain.contains("login.oidc.issuer_url") && plain.contains("login.oidc.client_id"),
            "{plain}"
        );
    }
}
