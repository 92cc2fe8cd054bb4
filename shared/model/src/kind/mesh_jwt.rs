//! MeshJWT: a proxy accepts only inbound requests that have a valid JSON Web Token, such as an end user's token.
//!
//! The kind is specific to Ursa. The terms are those of Envoy and the Envoy Gateway: `providers` issue tokens, and `requirements` say which requests need one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    ResourceSpec,
    caller::{PerCallerRule, validate_rules},
    common::{SecureDataSource, TargetKind, TargetRef, validate_len, validate_target_ref},
    literal::Patterns,
    mesh_http_route::{HttpRouteMatch, validate::validate_header_name},
};
use crate::{url::HttpsUrl, validate::FieldViolations};

/// Maximum number of providers, and of requirements.
pub const MAX_ITEMS: usize = 32;
/// Maximum number of values of one claim.
const MAX_VALUES: usize = 1024;
/// Path of the discovery document, relative to the issuer. Source: OpenID Connect Discovery 1.0, section 4.
pub const DISCOVERY: &str = "/.well-known/openid-configuration";
/// The only item of `audiences` that accepts tokens for any service.
const ANY_AUDIENCE: &str = "*";
/// Maximum size of an inline JSON Web Key Set, in bytes.
const MAX_KEYS: usize = 64 * 1024;

/// Authenticates end users: inbound HTTP requests need a valid JSON Web Token (JWT).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshJwt {
    /// The proxies that the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The settings for inbound requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<PerCallerRule<JwtConf>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JwtConf {
    /// The issuers whose tokens are accepted. An empty list turns authentication off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub providers: Option<Vec<JwtProviderConf>>,
    /// Which requests need a token. The first requirement that matches a request applies. If no requirement matches, the request needs a
    /// valid token from one of the providers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requirements: Option<Vec<JwtRequirement>>,
}

/// A token issuer, and the places in a request where the proxy looks for its tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JwtProviderConf {
    /// The name by which requirements refer to the provider.
    pub name: String,
    /// The value of the tokens' `iss` claim.
    pub issuer: String,
    /// A token's `aud` must be one of these. Required. `['*']` allows any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub audiences: Vec<String>,
    /// The keys that tokens are signed with.
    pub jwks: JwksSource,
    /// Where to find the token. Default: the `authorization` header, after `Bearer `.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<JwtSources>,
    /// Claims that are passed to the application as headers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub claims_to_headers: Vec<ClaimToHeader>,
    /// Forward the token to the application.
    #[serde(default)]
    pub forward: bool,
    /// The required claims. A token must have each claim, with one of the listed values. Otherwise the request gets 403.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<String, Vec<String>>,
    /// If set, a gateway redirects a browser without a token to this provider, to log in with OpenID Connect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<OidcLogin>,
}

/// The OpenID Connect client settings with which the gateway logs users in at a provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OidcLogin {
    /// The gateway's client ID at the provider.
    pub client_id: String,
    /// The gateway's client secret at the provider.
    pub client_secret: SecureDataSource,
    /// Scopes to request in addition to `openid`, such as `email`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub scopes: Vec<String>,
    /// The provider's endpoints. If absent, the zone control plane reads them from the issuer's discovery document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoints: Option<LoginEndpoints>,
    /// How the gateway sends the client secret. Default: `Post`, unless the discovery document lists only `Basic`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_auth: Option<ClientAuth>,
    /// Whether the gateway renews a session by its refresh token. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renew: Option<bool>,
    /// The CA of the provider's token endpoint. Default: the CAs of the gateway's machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_cert: Option<SecureDataSource>,
}

/// The methods `client_secret_basic` and `client_secret_post` of OpenID Connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientAuth {
    Basic,
    Post,
}

impl ClientAuth {
    /// Chooses the client authentication method from a provider's discovery document.
    pub fn discovered(document: &str) -> Self {
        let document: Value = serde_json::from_str(document).unwrap_or_default();
        let methods = document["token_endpoint_auth_methods_supported"].as_array();
        let lists = |method: &str| methods.is_some_and(|methods| methods.iter().any(|listed| listed == method));
        if lists("client_secret_basic") && !lists("client_secret_post") {
            Self::Basic
        } else {
            Self::Post
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoginEndpoints {
    /// The URL to which browsers are sent to log in.
    pub authorization: String,
    /// The URL at which the gateway gets the tokens.
    pub token: String,
    /// The URL to which browsers are sent to log out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_session: Option<String>,
}

impl LoginEndpoints {
    /// Reads the endpoints from a discovery document. Returns `None` if an endpoint is missing or is not HTTPS.
    pub fn discovered(document: &str) -> Option<Self> {
        let document: Value = serde_json::from_str(document).ok()?;
        let url = |field: &str| {
            document
                .get(field)?
                .as_str()
                .filter(|url| HttpsUrl::parse(url).is_some())
                .map(str::to_owned)
        };
        Some(Self {
            authorization: url("authorization_endpoint")?,
            token: url("token_endpoint")?,
            end_session: url("end_session_endpoint"),
        })
    }
}

impl OidcLogin {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let is_word = |text: &str| (1..=512).contains(&text.len()) && text.bytes().all(|c| c.is_ascii_graphic());
        if !is_word(&self.client_id) {
            out.add(format!("{at}.clientId"), "must be the id that the provider gave the client");
        }
        self.client_secret.validate_secret(&format!("{at}.clientSecret"), out);
        if let Some(ca) = &self.ca_cert {
            ca.validate_secret(&format!("{at}.caCert"), out);
        }
        validate_len(&format!("{at}.scopes"), &self.scopes, MAX_ITEMS, out);
        for (i, _) in self.scopes.iter().enumerate().filter(|(_, scope)| !is_word(scope)) {
            out.add(format!("{at}.scopes[{i}]"), "must be one word, such as email");
        }
        let Some(endpoints) = &self.endpoints else { return };
        let end = endpoints.end_session.iter().map(|url| ("endSession", url));
        for (field, url) in [("authorization", &endpoints.authorization), ("token", &endpoints.token)]
            .into_iter()
            .chain(end)
        {
            if HttpsUrl::parse(url).is_none() {
                out.add(format!("{at}.endpoints.{field}"), "must be an address that begins with https://");
            }
        }
    }
}

/// The provider's signing keys. Set either `uri` or `inline`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JwksSource {
    /// URL of a JSON Web Key Set. The zone control plane fetches it, and keeps the last copy while the issuer is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uri: Option<String>,
    /// The JSON Web Key Set as text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inline: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JwtSources {
    /// The headers that may contain the token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<HeaderSource>,
    /// The query parameters that may contain the token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub params: Vec<String>,
    /// The cookies that may contain the token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cookies: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HeaderSource {
    /// The name of the header.
    pub name: String,
    /// The text before the token in the header value.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub value_prefix: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimToHeader {
    /// The claim's name, such as `sub`, or `address.country` for a nested claim. A name with a slash or colon, such as a URL, is not split at dots.
    pub claim: String,
    /// The header that gets the claim's value. A header of this name from the caller is removed.
    pub header: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JwtRequirement {
    /// The requirement applies to requests that match any of these. Absent means all requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub matches: Vec<HttpRouteMatch>,
    /// Whether the matching requests need a token.
    #[serde(default)]
    pub token: JwtPresence,
    /// The names of the providers whose tokens are accepted. Absent means all providers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub providers: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum JwtPresence {
    #[default]
    Required,
    /// A request may have no token, but an invalid token is rejected.
    Optional,
    /// The token is not checked.
    Ignored,
}

impl JwtConf {
    /// Returns the URLs of the key sets and discovery documents that the zone must fetch.
    pub fn uris(&self) -> impl Iterator<Item = String> {
        let providers = self.providers.iter().flatten();
        providers.flat_map(|provider| provider.jwks.uri.clone().into_iter().chain(provider.discovery()))
    }

    /// The providers at which browsers log in. A valid policy has at most one.
    pub fn logins(&self) -> impl Iterator<Item = (&JwtProviderConf, &OidcLogin)> {
        let providers = self.providers.iter().flatten();
        providers.filter_map(|provider| Some((provider, provider.login.as_ref()?)))
    }

    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let providers = self.providers.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.providers"), providers, MAX_ITEMS, out);
        for (i, provider) in providers.iter().enumerate() {
            provider.validate(&format!("{at}.providers[{i}]"), out);
            if providers.iter().take(i).any(|other| other.name == provider.name) {
                out.add(format!("{at}.providers[{i}].name"), "is the name of another one");
            }
        }
        if self.logins().count() > 1 {
            out.add(format!("{at}.providers"), "only one of them may have login");
        }
        let requirements = self.requirements.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.requirements"), requirements, MAX_ITEMS, out);
        for (i, requirement) in requirements.iter().enumerate() {
            let at = format!("{at}.requirements[{i}]");
            validate_len(&format!("{at}.matches"), &requirement.matches, MAX_ITEMS, out);
            for (j, request) in requirement.matches.iter().enumerate() {
                request.validate(&format!("{at}.matches[{j}]"), out);
            }
            if requirement.token == JwtPresence::Ignored && !requirement.providers.is_empty() {
                out.add(format!("{at}.providers"), "must be left out where tokens are ignored");
            }
        }
    }
}

impl JwtProviderConf {
    /// Returns the audiences of which a token must have one. It is empty if any audience passes: by `['*']`, or in a stored policy without
    /// the field.
    pub fn required_audiences(&self) -> &[String] {
        if self.audiences == [ANY_AUDIENCE] { &[] } else { &self.audiences }
    }

    /// The URL of the discovery document, if `login` needs it.
    pub fn discovery(&self) -> Option<String> {
        let login = self.login.as_ref().filter(|login| login.endpoints.is_none());
        login.map(|_| format!("{}{DISCOVERY}", self.issuer.trim_end_matches('/')))
    }

    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if let Some(login) = &self.login {
            login.validate(&format!("{at}.login"), out);
        }
        if self.discovery().is_some_and(|url| HttpsUrl::parse(&url).is_none()) {
            out.add(format!("{at}.issuer"), "must begin with https://, unless login.endpoints is given");
        }
        if self.claims.len() > MAX_ITEMS {
            out.add(format!("{at}.claims"), format!("must have at most {MAX_ITEMS} items"));
        }
        for (claim, values) in &self.claims {
            validate_len(&format!("{at}.claims.{claim}"), values, MAX_VALUES, out);
            if values.is_empty() || claim_path(claim).contains(&"") {
                out.add(
                    format!("{at}.claims.{claim}"),
                    "must be the name of a claim, with at least one value",
                );
            }
        }
        if self.name.is_empty() {
            out.add(format!("{at}.name"), "cannot be empty");
        }
        // Without an issuer, Envoy accepts the tokens of every issuer that has the same keys.
        if self.issuer.is_empty() {
            out.add(format!("{at}.issuer"), "cannot be empty");
        }
        let keys = format!("{at}.jwks");
        match (&self.jwks.uri, &self.jwks.inline) {
            (Some(uri), None) if !uri.starts_with("https://") => out.add(format!("{keys}.uri"), "must begin with https://"),
            (Some(_), None) => {}
            (None, Some(set)) if set.len() > MAX_KEYS => {
                out.add(format!("{keys}.inline"), format!("must not be longer than {MAX_KEYS} bytes"));
            }
            (None, Some(set)) => {
                if !has_key(set) {
                    out.add(
                        format!("{keys}.inline"),
                        "must be a JSON Web Key Set with a key of RSA, P-256, P-384, P-521 or Ed25519: {\"keys\": [...]}",
                    );
                }
            }
            _ => out.add(keys, "must have either uri or inline"),
        }
        let from = self.from.clone().unwrap_or_default();
        for (i, header) in from.headers.iter().enumerate() {
            validate_header_name(&format!("{at}.from.headers[{i}].name"), &header.name.to_ascii_lowercase(), out);
        }
        for (list, names) in [("params", &from.params), ("cookies", &from.cookies)] {
            for (i, _) in names.iter().enumerate().filter(|(_, name)| name.is_empty()) {
                out.add(format!("{at}.from.{list}[{i}]"), "cannot be empty");
            }
        }
        for (i, claim) in self.claims_to_headers.iter().enumerate() {
            let at = format!("{at}.claimsToHeaders[{i}]");
            if claim.claim.is_empty() {
                out.add(format!("{at}.claim"), "cannot be empty");
            }
            validate_header_name(&format!("{at}.header"), &claim.header.to_ascii_lowercase(), out);
        }
    }
}

/// Splits a claim name at dots into the keys of nested claims. A URL is not split: Auth0 and others use URLs as claim names.
pub fn claim_path(claim: &str) -> Vec<&str> {
    if claim.contains(['/', ':']) {
        vec![claim]
    } else {
        claim.split('.').collect()
    }
}

/// Whether a JSON Web Key Set has a key that Envoy can check a token with. Source: Envoy, `source/common/jwt/jwks.cc`.
pub fn has_key(set: &str) -> bool {
    let set: Value = serde_json::from_str(set).unwrap_or_default();
    set["keys"].as_array().into_iter().flatten().any(|key| {
        let has = |names: &[&str]| names.iter().all(|name| key[*name].as_str().is_some_and(|part| !part.is_empty()));
        match (key["kty"].as_str(), key["crv"].as_str()) {
            (Some("RSA"), _) => has(&["n", "e"]),
            (Some("EC"), None | Some("P-256" | "P-384" | "P-521")) => has(&["x", "y"]),
            (Some("OKP"), Some("Ed25519")) => has(&["x"]),
            _ => false,
        }
    })
}

impl MeshJwt {
    /// Returns the providers, each with the path of its `audiences` in the spec.
    pub fn audience_fields(&self) -> impl Iterator<Item = (String, &JwtProviderConf)> {
        self.rules.iter().enumerate().flat_map(|(i, rule)| {
            let providers = rule.default.providers.iter().flatten().enumerate();
            providers.map(move |(j, provider)| (format!("rules[{i}].default.providers[{j}].audiences"), provider))
        })
    }

    /// Finds the paths and header names that are written as patterns.
    fn patterns(&self) -> Patterns {
        let mut found = Patterns::default();
        for (i, rule) in self.rules.iter().enumerate() {
            for (j, provider) in rule.default.providers.iter().flatten().enumerate() {
                let at = format!("rules[{i}].default.providers[{j}]");
                for (k, header) in provider.from.iter().flat_map(|from| &from.headers).enumerate() {
                    found.header(format!("{at}.from.headers[{k}].name"), &header.name);
                }
                for (k, claim) in provider.claims_to_headers.iter().enumerate() {
                    found.header(format!("{at}.claimsToHeaders[{k}].header"), &claim.header);
                }
            }
            for (j, requirement) in rule.default.requirements.iter().flatten().enumerate() {
                for (k, request) in requirement.matches.iter().enumerate() {
                    found.request(&format!("rules[{i}].default.requirements[{j}].matches[{k}]"), request);
                }
            }
        }
        found
    }
}

impl ResourceSpec for MeshJwt {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref("targetRef", target, &[TargetKind::Mesh, TargetKind::Dataplane], true, out);
        }
        if self.rules.is_empty() {
            out.add("rules", "cannot be empty");
        }
        validate_rules(&self.rules, out, |rule, at, out| rule.default.validate(at, out));
        for (i, _) in self.rules.iter().enumerate().filter(|(_, rule)| !rule.matches.is_empty()) {
            out.add(
                format!("rules[{i}].matches"),
                "must be left out: MeshJWT applies to all callers; use a MeshTrafficPermission to restrict them",
            );
        }
    }

    fn validate_new(&self, out: &mut FieldViolations) {
        out.0.extend(self.patterns().refused.0);
        for (field, provider) in self.audience_fields() {
            if provider.audiences.is_empty() {
                let reason =
                    "is empty, which accepts the issuer's tokens for every other service: list this service's `aud`, or write ['*']";
                out.add(field, reason);
            } else if provider.required_audiences().iter().any(|audience| audience == ANY_AUDIENCE) {
                out.add(field, "must have either '*' or names");
            } else if provider.audiences.iter().any(String::is_empty) {
                out.add(field, "has an empty name");
            }
        }
    }

    fn warn(&self, out: &mut Vec<String>) {
        out.extend(self.patterns().warnings);
    }

    fn validate_written(&self, _: &Value, out: &mut FieldViolations) {
        // Skip rules that define no providers. Their requirements may refer to providers from another policy.
        for (i, rule) in self.rules.iter().enumerate() {
            let Some(providers) = &rule.default.providers else { continue };
            for (j, requirement) in rule.default.requirements.iter().flatten().enumerate() {
                let unknown = requirement
                    .providers
                    .iter()
                    .find(|name| !providers.iter().any(|known| known.name == **name));
                if let Some(name) = unknown {
                    out.add(
                        format!("rules[{i}].default.requirements[{j}].providers"),
                        format!("{name:?} is not among the providers"),
                    );
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::Kind;

    #[test]
    fn provider_needs_audiences_if_new() {
        for (audiences, is_refused, required) in [
            (None, true, vec![]),
            (Some(vec![]), true, vec![]),
            (Some(vec!["shop", "*"]), true, vec!["shop", "*"]),
            (Some(vec![""]), true, vec![""]),
            (Some(vec!["shop"]), false, vec!["shop"]),
            (Some(vec!["*"]), false, vec![]),
        ] {
            let mut provider = json!({"name": "a", "issuer": "https://id", "jwks": {"uri": "https://id/keys"}});
            if let Some(audiences) = audiences {
                provider["audiences"] = json!(audiences);
            }
            let spec = json!({"rules": [{"default": {"providers": [provider]}}]});
            let refused = Kind::MeshJWT.written(&spec).unwrap().harmful.to_string();
            assert_eq!(refused.contains("providers[0].audiences"), is_refused, "{spec}");
            let stored: super::MeshJwt = serde_json::from_value((Kind::MeshJWT.descriptor().canonical)(spec).unwrap()).unwrap();
            assert_eq!(stored.audience_fields().next().unwrap().1.required_audiences(), required);
        }
    }

    #[test]
    fn insecure_jwt_provider_settings_are_rejected() {
        let provider = json!({"name": "a", "issuer": "https://id", "audiences": ["shop"], "jwks": {"uri": "https://id/keys"}});
        let found = |change: &dyn Fn(&mut serde_json::Value)| {
            let mut conf = json!({"providers": [provider.clone()], "requirements": [
                {"matches": [{"path": {"type": "PathPrefix", "value": "/public"}}], "token": "Ignored"},
            ]});
            change(&mut conf);
            let written = Kind::MeshJWT.written(&json!({"rules": [{"default": conf}]}));
            written
                .err()
                .map(|found| found.0.into_iter().next().unwrap().field)
                .unwrap_or_default()
        };
        assert_eq!(found(&|_| ()), "");
        let at = "rules[0].default";
        for (field, change) in [
            (
                "providers[0].issuer",
                &(|conf: &mut serde_json::Value| conf["providers"][0]["issuer"] = json!("")) as &dyn Fn(&mut serde_json::Value),
            ),
            ("providers[0].jwks.uri", &|conf| {
                conf["providers"][0]["jwks"]["uri"] = json!("http://id/keys")
            }),
            ("providers[0].jwks.inline", &|conf| {
                conf["providers"][0]["jwks"] = json!({"inline": "{\"keys\": []}"})
            }),
            ("providers[0].claims.sub", &|conf| {
                conf["providers"][0]["claims"] = json!({"sub": []})
            }),
            (
                "providers[0].login.clientSecret.type",
                &|conf| {
                    conf["providers"][0]["login"] = json!({"clientId": "a", "clientSecret": {"type": "EnvVar", "envVar": {"name": "A"}}})
                },
            ),
            ("providers[0].jwks", &|conf| conf["providers"][0]["jwks"] = json!({})),
            ("requirements[0].matches[0].path.value", &|conf| {
                conf["requirements"][0]["matches"][0]["path"]["value"] = json!("public")
            }),
            ("requirements[0].providers", &|conf| {
                conf["requirements"][0] = json!({"providers": ["b"]})
            }),
        ] {
            assert_eq!(found(change), format!("{at}.{field}"));
        }
    }
}
