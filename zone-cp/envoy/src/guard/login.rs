//! JWT authentication at a gateway's listener, and OpenID Connect login for browsers.
//!
//! Envoy's `oauth2` filter keeps the tokens in encrypted cookies, but does not verify the ID token.
//! The MeshJWT filter after it does that. So if the login cannot be set up, requests are still
//! refused. Source: Envoy, `extensions/filters/http/oauth2/v3`.

use std::time::Duration;

use envoy_types::{
    pb::{
        envoy::{
            config::route::v3::{HeaderMatcher, header_matcher::HeaderMatchSpecifier},
            extensions::filters::http::{
                lua::v3::Lua,
                oauth2::v3::{
                    CookieConfig, CookieConfigs, OAuth2, OAuth2Config, OAuth2Credentials,
                    cookie_config::SameSite,
                    o_auth2_config::AuthType,
                    o_auth2_credentials::{CookieNames, TokenFormation},
                },
            },
            r#type::matcher::v3::{PathMatcher, path_matcher},
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use serde::Serialize;
use ursa_model::{
    hostname,
    kind::{
        mesh_gateway::{GatewayListener, MeshGateway},
        mesh_http_route::{PathMatch, PathMatchType},
        mesh_jwt::{ClientAuth, JwtConf, JwtPresence, JwtProviderConf, JwtSources, LoginEndpoints, OidcLogin},
    },
};
use ursa_policy::ParsedResource;
use ursa_zone_xds::message;

use crate::{
    Builder,
    encode::{boolean, duration, inline_text, sds, text},
    outside::TokenServer,
    plan::{FilterExtension, SdsSecret, TextMatch},
    policy::{guard::Built, jwt},
};

const CALLBACK: &str = "/oauth2/callback";
const LOGOUT: &str = "/oauth2/logout";
/// Prefix of the login's cookies. Browsers accept `__Host-` cookies only over HTTPS, and only from the host itself.
const COOKIES: &str = "__Host-login-";
/// Token lifetime if the provider states none.
const TOKEN_LIFE: Duration = Duration::from_secs(300);

/// Time that a user has to log in at the provider. Each unfinished login leaves two cookies in the browser for this long.
const LOGIN_TIME: Duration = Duration::from_secs(300);
/// The values of `sec-fetch-mode` of requests that cannot follow a redirect to the provider's page: scripts, images and WebSockets.
const NO_NAVIGATION: &str = "cors|no-cors|same-origin|websocket";

/// A Lua script that removes the decrypted tokens, which `oauth2` forwards as cookies. The service's own cookies stay. It also fails a login whose
/// cookie is too large for a browser (RFC 6265, 6.1), because that would cause a login loop.
const HIDE_COOKIES: &str = r#"function envoy_on_request(request)
  local headers, kept = request:headers(), {}
  for cookie in (headers:get("cookie") or ""):gmatch("[^;%s][^;]*") do
    if cookie:sub(1, #PREFIX) ~= PREFIX then kept[#kept + 1] = cookie end
  end
  headers:remove("cookie")
  if #kept > 0 then headers:add("cookie", table.concat(kept, "; ")) end
end
function envoy_on_response(response)
  local headers = response:headers()
  if headers:get(":status") ~= "302" then return end
  for i = 0, headers:getNumValues("set-cookie") - 1 do
    local cookie = headers:getAtIndex("set-cookie", i):match("^[^;]*")
    if cookie:sub(1, #PREFIX + 3) == PREFIX .. "id=" and #cookie > 4096 then
      headers:remove("set-cookie")
      headers:remove("location")
      headers:replace(":status", "403")
      headers:replace("content-type", "text/plain; charset=utf-8")
      local page = "You cannot log in: your ID token is too large for a cookie. It may have about 3,000 bytes.\nAsk your administrator to put fewer groups or claims into it.\n"
      headers:replace("content-length", #page)
      response:body(true):setBytes(page)
      return
    end
  end
end
"#;

/// Builds the guard for the merged MeshJWT of an HTTP listener, with the login if it has one. `title` names the listener in warnings.
pub(super) fn guard(
    builder: &mut Builder<'_>,
    gateway: &ParsedResource<MeshGateway>,
    listener: &GatewayListener,
    mut conf: JwtConf,
    title: &str,
) -> Built {
    let login = conf.logins().next().map(|(provider, login)| (provider.clone(), login.clone()));
    let client = login.map(|(provider, login)| {
        let client = Client::new(builder, gateway, listener, &provider, &login, open_paths(&conf));
        accept_cookie(&mut conf, provider, &login);
        client
    });
    let mut guard = jwt::guard(conf, &builder.mesh.key_sets, title, true)?;
    // An Envoy before 1.40 cannot create the JWT filter in a route.
    guard.needs_listener = builder.lacks_route_filters && !guard.filters.is_empty();
    match client {
        Some(Ok(client)) => {
            guard
                .filters
                .insert(0, FilterExtension::new("envoy.filters.http.oauth2", client, Client::encode));
            guard.filters.push(FilterExtension::new("envoy.filters.http.lua", (), hide_cookies));
            guard.needs_listener = true;
        }
        Some(Err(why)) => guard.warnings.insert(0, format!("nobody can log in at {title}: {why}")),
        None => {}
    }
    Ok(guard)
}

/// Adds a JWT provider that reads the ID token from the login cookie. The audience of that token is always the OpenID Connect client id,
/// even if bearer tokens have another audience.
fn accept_cookie(conf: &mut JwtConf, provider: JwtProviderConf, login: &OidcLogin) {
    let name = format!("{} (login)", provider.name);
    for requirement in conf
        .requirements
        .iter_mut()
        .flatten()
        .filter(|requirement| requirement.providers.contains(&provider.name))
    {
        requirement.providers.push(name.clone());
    }
    conf.providers.get_or_insert_default().push(JwtProviderConf {
        name,
        audiences: vec![login.client_id.clone()],
        from: Some(JwtSources {
            cookies: vec![format!("{COOKIES}id")],
            ..JwtSources::default()
        }),
        ..provider
    });
}

/// Returns the `:path` patterns that need no login, so that a browser is not redirected to the login page. If a pattern also matches a
/// protected path, requests for that path get 401.
fn open_paths(conf: &JwtConf) -> Vec<String> {
    let open = conf
        .requirements
        .iter()
        .flatten()
        .filter(|requirement| requirement.token != JwtPresence::Required);
    let paths = open
        .flat_map(|requirement| &requirement.matches)
        .filter_map(|matching| matching.path.as_ref());
    let pattern = |PathMatch { kind, value }: &PathMatch| {
        let quoted = |c: char| {
            if c.is_ascii_punctuation() {
                format!("\\{c}")
            } else {
                c.to_string()
            }
        };
        let literal = |path: &str| path.chars().map(quoted).collect::<String>();
        match kind {
            PathMatchType::Exact => format!(r"{}(\?.*)?", literal(value)),
            PathMatchType::PathPrefix => format!("{}([/?].*)?", literal(value.trim_end_matches('/'))),
            PathMatchType::RegularExpression => format!(r"(?:{value})(\?.*)?"),
        }
    };
    paths.map(pattern).collect()
}

fn hide_cookies((): &()) -> Any {
    pack_any(message!(Lua {
        default_source_code: Some(inline_text(&format!("local PREFIX = {COOKIES:?}\n{HIDE_COOKIES}"))),
        clear_route_cache: Some(boolean(false)),
    }))
}

/// The gateway's settings as the OpenID Connect client of a provider.
#[derive(Debug, Serialize)]
struct Client {
    id: String,
    scopes: Vec<String>,
    endpoints: LoginEndpoints,
    auth: ClientAuth,
    renews: bool,
    server: TokenServer,
    /// The listener's host name.
    host: String,
    open_paths: Vec<String>,
    /// Name of the SDS secret with the client secret. `cookie_key` names the SDS secret with the cookie key.
    secret: String,
    cookie_key: String,
}

impl Client {
    /// Creates the client, and adds its secrets and the provider's cluster to the plan.
    fn new(
        builder: &mut Builder<'_>,
        gateway: &ParsedResource<MeshGateway>,
        listener: &GatewayListener,
        provider: &JwtProviderConf,
        login: &OidcLogin,
        open_paths: Vec<String>,
    ) -> Result<Self, String> {
        builder.check_token(gateway)?;
        let mesh = builder.mesh;
        let password = mesh
            .gateway_secrets
            .client_secret(login.client_secret.secret_name().unwrap_or_default())?;
        let ca = login
            .ca_cert
            .as_ref()
            .map(|ca| mesh.gateway_secrets.authorities(ca.secret_name().unwrap_or_default()));
        let document = provider.discovery().and_then(|url| mesh.key_sets.get(&url));
        let endpoints = login.endpoints.clone().or_else(|| LoginEndpoints::discovered(document?));
        let endpoints = endpoints.ok_or_else(|| format!("the discovery document of {} could not be fetched", provider.issuer))?;
        let client = Self {
            id: login.client_id.clone(),
            scopes: ["openid".to_owned()]
                .into_iter()
                .chain(login.scopes.iter().filter(|scope| *scope != "openid").cloned())
                .collect(),
            server: TokenServer::connect(builder, &endpoints.token, ca.transpose()?)?,
            endpoints,
            auth: login
                .client_auth
                .or_else(|| Some(ClientAuth::discovered(document?)))
                .unwrap_or(ClientAuth::Post),
            renews: login.renew.unwrap_or(true),
            host: listener.host().to_owned(),
            open_paths,
            secret: format!("system_login_secret_{}", listener.name),
            cookie_key: format!("system_login_cookies_{}", listener.name),
        };
        // Derive the cookie key, so that all replicas and zones agree on it and nothing is stored.
        // Include the host, because hosts with the same key would accept each other's sessions.
        let cookie_key = password.derive(&format!("cookies of {}", client.host));
        builder
            .plan
            .secrets
            .insert(client.secret.clone(), SdsSecret::Text(password.clone()));
        builder.plan.secrets.insert(client.cookie_key.clone(), SdsSecret::Text(cookie_key));
        Ok(client)
    }

    fn encode(&self) -> Any {
        let path = |path: &str| {
            message!(PathMatcher {
                rule: Some(path_matcher::Rule::Path(text(&TextMatch::Exact(path.into())))),
            })
        };
        let header = |name: &str, pattern: &str| {
            message!(HeaderMatcher {
                name: name.into(),
                header_match_specifier: Some(HeaderMatchSpecifier::StringMatch(text(&TextMatch::Regex(pattern.into())))),
            })
        };
        let config = message!(OAuth2Config {
            token_endpoint: Some(self.server.encode()),
            authorization_endpoint: self.endpoints.authorization.clone(),
            end_session_endpoint: self.endpoints.end_session.clone().unwrap_or_default(),
            credentials: Some(self.credentials()),
            redirect_uri: format!("https://%REQ(:authority)%{CALLBACK}"),
            redirect_path_matcher: Some(path(CALLBACK)),
            signout_path: Some(path(LOGOUT)),
            allowed_redirect_domains: (self.host != hostname::ANY).then(|| self.host.clone()).into_iter().collect(),
            auth_scopes: self.scopes.clone(),
            disable_access_token_set_cookie: true,
            auth_type: match self.auth {
                ClientAuth::Basic => AuthType::BasicAuth,
                ClientAuth::Post => AuthType::UrlEncodedBody,
            }
            .into(),
            preserve_authorization_header: true,
            use_refresh_token: Some(boolean(self.renews)),
            csrf_token_expires_in: Some(duration(LOGIN_TIME)),
            code_verifier_token_expires_in: Some(duration(LOGIN_TIME)),
            default_expires_in: Some(duration(TOKEN_LIFE)),
            // Do not redirect these requests to the login. Programs send their own bearer token,
            // and a script in a page cannot follow a redirect to the provider.
            pass_through_matcher: vec![header("authorization", "(?i)bearer .*")],
            deny_redirect_matcher: vec![header("sec-fetch-mode", NO_NAVIGATION)],
            allow_failed_matcher: self.open_paths.iter().map(|pattern| header(":path", pattern)).collect(),
            cookie_configs: Some(lax_cookies()),
        });
        pack_any(message!(OAuth2 { config: Some(config) }))
    }

    fn credentials(&self) -> OAuth2Credentials {
        let cookie = |name: &str| format!("{COOKIES}{name}");
        message!(OAuth2Credentials {
            client_id: self.id.clone(),
            token_secret: Some(sds(&self.secret)),
            token_formation: Some(TokenFormation::HmacSecret(sds(&self.cookie_key))),
            cookie_names: Some(message!(CookieNames {
                bearer_token: cookie("access"),
                oauth_hmac: cookie("mac"),
                oauth_expires: cookie("expires"),
                id_token: cookie("id"),
                refresh_token: cookie("refresh"),
                oauth_nonce: cookie("nonce"),
                code_verifier: cookie("verifier"),
            })),
        })
    }
}

/// Sets `SameSite=Lax` on the login's cookies, so that a browser omits them from the POSTs and script requests of other sites.
fn lax_cookies() -> CookieConfigs {
    let lax = || {
        Some(message!(CookieConfig {
            same_site: SameSite::Lax.into(),
        }))
    };
    message!(CookieConfigs {
        bearer_token_cookie_config: lax(),
        oauth_hmac_cookie_config: lax(),
        oauth_expires_cookie_config: lax(),
        id_token_cookie_config: lax(),
        refresh_token_cookie_config: lax(),
        oauth_nonce_cookie_config: lax(),
        code_verifier_cookie_config: lax(),
    })
}
