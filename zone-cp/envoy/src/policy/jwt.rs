//! MeshJWT: an inbound accepts only requests with a valid token. Source: Envoy, `extensions/filters/http/jwt_authn/v3`.

use envoy_types::{
    pb::{
        envoy::extensions::filters::http::jwt_authn::v3::{
            JwtAuthentication, JwtClaimToHeader, JwtHeader, JwtProvider, JwtRequirement, JwtRequirementOrList, ProviderWithAudiences,
            RequirementRule, jwt_claim_to_header::PathSegment, jwt_provider::JwksSourceSpecifier, jwt_requirement::RequiresType,
            requirement_rule::RequirementType,
        },
        google::protobuf::{Any, Empty},
    },
    util::pack_any,
};
use serde::Serialize;
use serde_json::{Value, json};
use ursa_model::kind::mesh_jwt::{ClaimToHeader, HeaderSource, JwtConf, JwtPresence, JwtProviderConf, JwtSources};
use ursa_zone_world::external_sources::JwksByUrl;
use ursa_zone_xds::message;

use super::{
    forged_headers,
    guard::{Built, Guard, Refusal},
};
use crate::{
    encode::{UNCLEAR_PATH, inline_text, route_matcher},
    plan::{
        FilterExtension,
        route::{PathMatchPlan, RouteMatch},
    },
};

mod claims;
mod rules;

const FILTER: &str = "envoy.filters.http.jwt_authn";
/// A dummy Ed25519 public key. It is not on the curve, so no signature is valid for it. It is added to every JWT key set, because Envoy
/// skips keys that it cannot parse, and rejects the listener if a set has no key left.
const NO_KEY: &str = "AgAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
/// Key ID of the dummy key [`NO_KEY`]. No real token has this ID, so Envoy never tries the dummy key. For a token with an unknown key ID,
/// Envoy therefore still reports that no key matches.
const NO_KEY_ID: &str = "nobody's key";
/// A name that no token has as its issuer or audience. It is used to refuse all tokens when a provider is missing.
const NOBODY: &str = "nobody: the provider is missing";

/// Builds the guard for a merged MeshJWT. `title` names the port in warnings.
pub(crate) fn guard(conf: JwtConf, sets: &JwksByUrl, title: &str, is_http: bool) -> Built {
    let mut guard = Guard::default();
    let lost_providers = conf.providers.is_none() && conf.requirements.is_some();
    let mut providers: Vec<(JwtProviderConf, String)> = conf
        .providers
        .unwrap_or_default()
        .into_iter()
        .map(|provider| {
            let keys = match (&provider.jwks.inline, &provider.jwks.uri) {
                (Some(inline), _) => Some(inline.as_str().into()),
                (None, Some(uri)) => sets.get(uri).cloned(),
                (None, None) => None,
            };
            let keys = keys.unwrap_or_else(|| {
                guard.warnings.push(format!(
                    "no token of {} is valid yet: its keys could not be fetched",
                    provider.issuer
                ));
                "".into()
            });
            (provider, readable(&keys))
        })
        .collect();
    if lost_providers {
        // Refuse all requests, because the policy with the providers may have been deleted. Only an
        // explicit `providers: []` turns authentication off.
        guard
            .warnings
            .push(format!("{title} rejects all tokens: its MeshJWT has requirements, but no provider"));
        let nobody = JwtProviderConf {
            name: NOBODY.into(),
            issuer: NOBODY.into(),
            ..JwtProviderConf::default()
        };
        providers.push((nobody, readable("")));
    } else if providers.is_empty() {
        guard
            .warnings
            .push(format!("{title} needs no token: its MeshJWT names no provider"));
        return Ok(guard);
    }
    if !is_http {
        return Err(Refusal::NotHttp("its MeshJWT".into()));
    }
    let mut rules = rules::of(conf.requirements.unwrap_or_default());
    if rules.iter().any(|(matching, ..)| matching.looks_at_path()) {
        guard.reads_paths = true;
        let unclear = RouteMatch::all(PathMatchPlan::Regex(UNCLEAR_PATH.into()));
        rules.insert(0, (unclear, JwtPresence::Required, vec![NOBODY.into()]));
    }
    let written = providers.iter().flat_map(|(provider, _)| &provider.claims_to_headers);
    guard.written_headers = written.clone().map(|claim| claim.header.clone()).collect();
    // Remove forged claim headers here, because Envoy does that itself only from version 1.40.
    guard
        .filters
        .extend(forged_headers::remove(written.map(|claim| claim.header.as_str())));
    let claims = claims::guard(providers.iter().map(|(provider, _)| provider));
    guard.filters.push(FilterExtension::new(
        FILTER,
        Authentication { providers, rules },
        Authentication::encode,
    ));
    guard.filters.extend(claims);
    Ok(guard)
}

/// Returns a key set that Envoy accepts, whatever the input contains.
fn readable(set: &str) -> String {
    let mut set: Value = serde_json::from_str(set).unwrap_or_default();
    let mut keys = match set["keys"].take() {
        Value::Array(keys) => keys,
        _ => Vec::new(),
    };
    keys.retain(Value::is_object);
    keys.push(json!({"kty": "OKP", "crv": "Ed25519", "x": NO_KEY, "kid": NO_KEY_ID, "alg": "EdDSA"}));
    json!({"keys": keys}).to_string()
}

#[derive(Debug, Serialize)]
struct Authentication {
    /// The providers, each with its key set.
    providers: Vec<(JwtProviderConf, String)>,
    /// The token requirements in order. The first rule that matches a request applies.
    rules: Vec<rules::Rule>,
}

impl Authentication {
    fn encode(&self) -> Any {
        pack_any(message!(JwtAuthentication {
            providers: self
                .providers
                .iter()
                .map(|(plan, keys)| (plan.name.clone(), provider(plan, keys)))
                .collect(),
            rules: self
                .rules
                .iter()
                .map(|(matching, need, of)| message!(RequirementRule {
                    r#match: Some(route_matcher(matching)),
                    requirement_type: (*need != JwtPresence::Ignored).then(|| RequirementType::Requires(self.requirement(*need, of))),
                }))
                .collect(),
            // Leave `bypass_cors_preflight` off. With it, Envoy would forward any OPTIONS request that looks like a CORS preflight,
            // including its body, without a token.
        }))
    }

    fn requirement(&self, need: JwtPresence, of: &[String]) -> JwtRequirement {
        let one = |requires| {
            message!(JwtRequirement {
                requires_type: Some(requires),
            })
        };
        let all = self.providers.iter().map(|(provider, _)| &provider.name);
        let names = all.clone().filter(|name| of.is_empty() || of.contains(name));
        let mut any: Vec<JwtRequirement> = names.map(|name| one(RequiresType::ProviderName(name.clone()))).collect();
        if any.is_empty() {
            // Another policy removed the provider that this rule names, so no token is valid.
            any.extend(all.take(1).map(|name| {
                one(RequiresType::ProviderAndAudiences(message!(ProviderWithAudiences {
                    provider_name: name.clone(),
                    audiences: vec![NOBODY.into()],
                })))
            }));
        }
        if need == JwtPresence::Optional {
            any.push(one(RequiresType::AllowMissing(Empty::default())));
        }
        // Envoy rejects a list with only one member.
        match any.len() {
            1 => any.remove(0),
            _ => one(RequiresType::RequiresAny(message!(JwtRequirementOrList { requirements: any }))),
        }
    }
}

/// Spellings of the `Bearer` scheme. Its name is case-insensitive (RFC 9110, 11.1), but Envoy compares it exactly.
const SCHEMES: [&str; 3] = ["Bearer ", "bearer ", "BEARER "];

/// Returns the default request locations from which a JWT is read. They equal Envoy's defaults, but are listed explicitly, because Envoy by
/// default accepts only one spelling of `Bearer`.
fn usual_sources() -> JwtSources {
    JwtSources {
        headers: vec![HeaderSource {
            name: "authorization".into(),
            value_prefix: SCHEMES[0].into(),
        }],
        params: vec!["access_token".into()],
        cookies: Vec::new(),
    }
}

fn provider(plan: &JwtProviderConf, keys: &str) -> JwtProvider {
    let from = plan.from.clone().unwrap_or_else(usual_sources);
    let prefixes = |header: &HeaderSource| match SCHEMES.iter().any(|scheme| scheme.eq_ignore_ascii_case(&header.value_prefix)) {
        true => SCHEMES.map(str::to_owned).into(),
        false => vec![header.value_prefix.clone()],
    };
    let with = |header: &HeaderSource, value_prefix| {
        message!(JwtHeader {
            name: header.name.clone(),
            value_prefix,
        })
    };
    message!(JwtProvider {
        issuer: plan.issuer.clone(),
        audiences: plan.required_audiences().to_vec(),
        forward: plan.forward,
        payload_in_metadata: if plan.claims.is_empty() { String::new() } else { plan.name.clone() },
        from_headers: from
            .headers
            .iter()
            .flat_map(|header| prefixes(header).into_iter().map(|prefix| with(header, prefix)))
            .collect(),
        from_params: from.params,
        from_cookies: from.cookies,
        claim_to_headers: plan.claims_to_headers.iter().map(claim).collect(),
        jwks_source_specifier: Some(JwksSourceSpecifier::LocalJwks(inline_text(keys))),
    })
}

/// Encodes a claim that is copied to a header. A dot selects a nested claim, unless the name is a URL, as with Auth0's custom claims.
fn claim(plan: &ClaimToHeader) -> JwtClaimToHeader {
    let header = message!(JwtClaimToHeader {
        header_name: plan.header.clone(),
    });
    if plan.claim.contains(['/', ':']) {
        let claim_path = vec![message!(PathSegment { key: plan.claim.clone() })];
        return message!(JwtClaimToHeader { claim_path, ..header });
    }
    message!(JwtClaimToHeader {
        claim_name: plan.claim.clone(),
        ..header
    })
}
