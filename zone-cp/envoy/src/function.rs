//! Authenticates a zone egress to cloud functions: it signs requests for AWS, and adds a token for
//! Google and Azure. Invariant: changing a key never changes a listener. Otherwise open connections
//! would keep using the old key. Source: Envoy,
//! `extensions/filters/http/{aws_request_signing,credential_injector}/v3`.

use envoy_types::{
    pb::{
        envoy::{
            config::core::v3::TypedExtensionConfig,
            extensions::{
                common::aws::v3::{AwsCredentialProvider, InlineCredentialProvider},
                filters::http::{
                    aws_request_signing::v3::{AwsRequestSigning, AwsRequestSigningPerRoute},
                    credential_injector::v3::CredentialInjector,
                },
                http::injected_credentials::{
                    generic::v3::Generic,
                    oauth2::v3::{
                        OAuth2,
                        o_auth2::{AuthType, ClientCredentials, FlowType},
                    },
                },
            },
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use serde::Serialize;
use ursa_model::kind::{function::CloudProvider, mesh_external_service::MeshExternalService};
use ursa_policy::ParsedResource;
use ursa_zone_world::{changes::ConfigDependencyKey, external_sources::SecretText, world::CloudCredentials};
use ursa_zone_xds::message;

use super::{
    Builder,
    encode::{sds, text},
    outside::TokenServer,
    plan::{FilterExtension, SdsSecret, TextMatch, listener::ConnectionHandler, route::RouteActionPlan},
    policy::Inbound,
};

const SIGNING: &str = "envoy.filters.http.aws_request_signing";
const INJECTOR: &str = "envoy.filters.http.credential_injector";
/// Maximum body size of a signed request. The signature covers the body, so Envoy buffers all of it. API Gateway accepts 10 MB, and Lambda 6 MB.
const MAX_SIGNED_BODY: u64 = 10 * 1024 * 1024;

/// Adds credentials to the requests that an egress forwards, if the external service is a function.
///
/// # Errors
/// Fails if the credentials are unavailable. The egress must then forward no requests to the service.
pub(super) fn authenticate(
    builder: &mut Builder<'_>,
    service: &ParsedResource<MeshExternalService>,
    name: &str,
    way: &mut Inbound,
) -> Result<(), String> {
    let Some(function) = service.spec.function() else { return Ok(()) };
    let function = function.map_err(|found| found.to_string())?;
    let ConnectionHandler::Http(http) = &mut way.chain.handler else {
        return Err("match.protocol must be http, http2 or grpc".into());
    };
    let material = builder.mesh.materials.get(service.resource.name()).cloned().transpose();
    let credentials = material.map(|material| material.and_then(|material| material.credentials));
    let secret = format!("system_function_credentials_{name}");
    let mut of_routes = None;
    match (&function.cloud, credentials) {
        (CloudProvider::Aws { region, service }, credentials) => {
            let signer = |key| Signer {
                region: region.clone(),
                service: service.clone(),
                host: function.url.authority(),
                key,
            };
            // Give the listener's AWS signing filter a dummy key. Without a key, the filter would request one from the instance metadata
            // service, even while the filter is disabled.
            http.filters
                .push(FilterExtension::new(SIGNING, signer(Some(Key::unused())), Signer::filter));
            let key = match function.secret {
                Some(_) => Some(credentials?.and_then(Key::of).ok_or("its Secret has no key for AWS")?),
                None => None,
            };
            of_routes = Some(FilterExtension::new(SIGNING, signer(key), Signer::route));
        }
        (_, Err(why)) => return Err(why),
        (CloudProvider::Google { .. }, Ok(_)) => {
            builder.reads.add(&ConfigDependencyKey::IdTokens);
            // Just after the control plane has started, there is no token yet. Envoy then keeps the token that it has.
            if let Some(token) = builder.mesh.id_tokens.get(&service.resource.key).cloned().transpose()? {
                builder.plan.secrets.insert(secret.clone(), SdsSecret::Text(token));
            }
            http.guards.push(FilterExtension::new(INJECTOR, secret, |secret| bearer(secret)));
        }
        (CloudProvider::Azure { scope, login }, Ok(credentials)) => {
            let Some(CloudCredentials::Azure {
                tenant,
                client_id,
                client_secret,
            }) = credentials
            else {
                return Err("its Secret has no client for Azure".into());
            };
            let server = TokenServer::connect(builder, &format!("https://{}/{tenant}/oauth2/v2.0/token", login.authority()), None)?;
            builder.plan.secrets.insert(secret.clone(), SdsSecret::Text(client_secret));
            let client = Client {
                server,
                scope: scope.clone(),
                id: client_id,
                secret,
            };
            http.guards.push(FilterExtension::new(INJECTOR, client, Client::filter));
        }
    }
    for route in way.routes.iter_mut().flat_map(|config| &mut config.routes) {
        route.filters.extend(of_routes.clone());
        if let RouteActionPlan::Forward(forward) = &mut route.action {
            forward.host_rewrite = Some(function.url.authority());
            forward.buffer_limit = matches!(function.cloud, CloudProvider::Aws { .. }).then_some(MAX_SIGNED_BODY);
        }
    }
    Ok(())
}

#[derive(Debug, Serialize)]
struct Key {
    id: String,
    secret: SecretText,
    session_token: Option<SecretText>,
}

impl Key {
    fn of(credentials: CloudCredentials) -> Option<Self> {
        let CloudCredentials::Aws {
            key_id,
            key,
            session_token,
        } = credentials
        else {
            return None;
        };
        Some(Self {
            id: key_id,
            secret: key,
            session_token,
        })
    }

    fn unused() -> Self {
        Self {
            id: "unused".into(),
            secret: SecretText::new("unused"),
            session_token: None,
        }
    }
}

#[derive(Debug, Serialize)]
struct Signer {
    region: String,
    service: String,
    host: String,
    /// The AWS key. If absent, Envoy uses the AWS default credential chain, which ends with the
    /// instance metadata service.
    key: Option<Key>,
}

impl Signer {
    fn message(&self) -> AwsRequestSigning {
        let provider = |key: &Key| {
            message!(AwsCredentialProvider {
                inline_credential: Some(message!(InlineCredentialProvider {
                    access_key_id: key.id.clone(),
                    secret_access_key: key.secret.expose().into(),
                    session_token: key.session_token.as_ref().map(SecretText::expose).unwrap_or_default().into(),
                })),
            })
        };
        message!(AwsRequestSigning {
            service_name: self.service.clone(),
            region: self.region.clone(),
            host_rewrite: self.host.clone(),
            // Sign only this header and those that AWS requires. Envoy changes others after signing, such as trace headers.
            match_included_headers: vec![text(&TextMatch::Exact("content-type".into()))],
            credential_provider: self.key.as_ref().map(provider),
        })
    }

    fn filter(&self) -> Any {
        pack_any(self.message())
    }

    fn route(&self) -> Any {
        pack_any(message!(AwsRequestSigningPerRoute {
            aws_request_signing: Some(self.message()),
            stat_prefix: "function".into(),
        }))
    }
}

/// Builds the filter that replaces the `authorization` header. If the credential is missing, Envoy
/// answers 401 and does not forward the request.
fn injector(name: &str, credential: Any) -> Any {
    pack_any(message!(CredentialInjector {
        overwrite: true,
        allow_request_without_credential: false,
        credential: Some(message!(TypedExtensionConfig {
            name: name.into(),
            typed_config: Some(credential),
        })),
    }))
}

fn bearer(secret: &str) -> Any {
    let token = message!(Generic {
        credential: Some(sds(secret)),
        header_value_prefix: "Bearer ".into(),
    });
    injector("envoy.http.injected_credentials.generic", pack_any(token))
}

/// An OAuth2 client in Envoy that fetches and renews its own tokens.
#[derive(Debug, Serialize)]
struct Client {
    server: TokenServer,
    scope: String,
    id: String,
    /// Name of the SDS secret that holds the client secret.
    secret: String,
}

impl Client {
    fn filter(&self) -> Any {
        let client = message!(OAuth2 {
            token_endpoint: Some(self.server.encode()),
            scopes: vec![self.scope.clone()],
            flow_type: Some(FlowType::ClientCredentials(message!(ClientCredentials {
                client_id: self.id.clone(),
                client_secret: Some(sds(&self.secret)),
                auth_type: AuthType::UrlEncodedBody.into(),
            }))),
        });
        injector("envoy.http.injected_credentials.oauth2", pack_any(client))
    }
}
