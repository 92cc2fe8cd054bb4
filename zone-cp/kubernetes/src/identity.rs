//! `POST /token`: a sidecar exchanges its Pod's ServiceAccount token for a dataplane token for its own Dataplane. A TokenReview names the Pod, so the
//! token of another Pod with the same account is rejected.
//!
//! ```text
//! POST /token                                                                        200 {"token": "ey.."}
//! {"mesh": "default", "name": "web-1.shop", "accountToken": "ey.."}
//! ```
//! Status 401 means that the token does not belong to the Dataplane's Pod. Status 503 means that the Kubernetes API server does not
//! respond, or that the Dataplane does not exist yet. The sidecar should then retry.
//!
//! The zone's ingresses run in the control plane's namespace. Unlike sidecars, they send their own Dataplane resources to the control
//! plane. An ingress may also be an egress. Other zones get the address of the ingresses' Service, not the addresses of the Pods
//! ([`super::pods`]).

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::State,
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus};
use kube::{Api, Client, api::PostParams};
use serde::Deserialize;
use serde_json::json;
use time::OffsetDateTime;
use tracing::warn;
use ursa_backend::{
    ControlPlaneMode,
    proxy_signing::{self, NamedSigningKey},
};
use ursa_model::{Kind, ResourceKey, labels};
use ursa_pki::token::{self, DataplaneClaims, TokenSecretFamily};
use ursa_plane::ControlPlane;
use ursa_runtime::error::ErrorChain;

/// The audience that a ServiceAccount token must have.
pub(super) const AUDIENCE: &str = "ursa-zone";
/// Lifetime of a dataplane token: longer than any Pod lives. The token becomes useless earlier, because its Dataplane is deleted together
/// with the Pod.
const LIFE: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
const POD: &str = "authentication.kubernetes.io/pod-name";

#[derive(Clone)]
struct Identity {
    reviews: Api<TokenReview>,
    plane: ControlPlane,
    site: ControlPlaneMode,
    /// The namespace of the installation.
    namespace: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Request {
    mesh: String,
    name: String,
    account_token: String,
}

/// Builds the router for `POST /token`, which the data-plane server adds to its own.
pub(super) fn router(client: &Client, namespace: &str, plane: ControlPlane, site: ControlPlaneMode) -> Router {
    let identity = Identity {
        reviews: Api::all(client.clone()),
        plane,
        site,
        namespace: namespace.to_owned(),
    };
    Router::new().route("/token", post(answer)).with_state(Arc::new(identity))
}

async fn answer(State(identity): State<Arc<Identity>>, Json(request): Json<Request>) -> Response {
    match identity.token(&request).await {
        Ok(token) => Json(json!({"token": token})).into_response(),
        Err((status, why)) => {
            warn!(mesh = request.mesh, name = request.name, %status, why, "a Pod's token request failed");
            (status, why).into_response()
        }
    }
}

/// The Pod to which a token belongs.
struct Caller {
    namespace: String,
    /// Name of the ServiceAccount.
    account: String,
    pod: String,
}

impl Identity {
    async fn token(&self, request: &Request) -> Result<String, (StatusCode, String)> {
        let review = TokenReview {
            spec: TokenReviewSpec {
                audiences: Some(vec![AUDIENCE.to_owned()]),
                token: Some(request.account_token.clone()),
            },
            ..TokenReview::default()
        };
        let reviewed = self.reviews.create(&PostParams::default(), &review).await;
        let unavailable = |why: String| (StatusCode::SERVICE_UNAVAILABLE, why);
        let status = reviewed
            .map_err(|error| unavailable(format!("the TokenReview failed: {}", ErrorChain(&error))))?
            .status;
        // Check the audience in the result. An API server that does not support audiences accepts any token, and returns no audience.
        let is_for_us = |status: &TokenReviewStatus| status.audiences.iter().flatten().any(|audience| audience == AUDIENCE);
        let caller = status
            .filter(|status| status.authenticated == Some(true) && is_for_us(status))
            .and_then(|status| caller(&status));
        let name = caller.as_ref().map(|caller| format!("{}.{}", caller.pod, caller.namespace));
        let Some(caller) = caller.filter(|_| name.as_ref() == Some(&request.name)) else {
            let whose = name.unwrap_or_else(|| "nobody".into());
            return Err((
                StatusCode::UNAUTHORIZED,
                format!("the ServiceAccount token belongs to {whose}, not to {}", request.name),
            ));
        };
        let view = self.plane.store.view();
        let key =
            ResourceKey::new(Kind::Dataplane, &request.mesh, &request.name).map_err(|why| (StatusCode::BAD_REQUEST, why.to_string()))?;
        let mut claims = DataplaneClaims {
            name: request.name.clone(),
            mesh: request.mesh.clone(),
            ..DataplaneClaims::default()
        };
        if caller.namespace == self.namespace {
            claims.workload = caller.account;
            claims.tags = [(labels::LISTENER_ZONE_EGRESS.to_owned(), vec!["enabled".to_owned()])].into();
        } else {
            if !ResourceKey::mesh_itself(&request.mesh).is_ok_and(|mesh| view.get(&mesh).is_some()) {
                return Err(unavailable(format!("there is no mesh {}; the Pod waits for it", request.mesh)));
            }
            let stored = view.get(&key).ok_or_else(|| unavailable(format!("{key} does not exist yet")))?;
            claims.workload = stored.label(labels::WORKLOAD).unwrap_or_default().to_owned();
        }
        let signer = proxy_signing::signer(&self.plane, &self.site, &view, &request.mesh).await;
        let signer = signer.map_err(|why| unavailable(format!("the zone's signing key is not stored yet: {}", ErrorChain(&why))))?;
        // Signing takes a millisecond, which is too long for an async thread.
        let signed = tokio::task::spawn_blocking(move || sign(signer.as_ref(), &claims)).await;
        signed
            .map_err(|error| error.to_string())
            .and_then(|signed| signed)
            .map_err(unavailable)
    }
}

/// Returns the Pod and account of a reviewed token, or `None` if the token is not bound to a Pod.
fn caller(status: &TokenReviewStatus) -> Option<Caller> {
    let user = status.user.as_ref()?;
    let (namespace, account) = user.username.as_deref()?.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    Some(Caller {
        namespace: namespace.to_owned(),
        account: account.to_owned(),
        pod: user.extra.as_ref()?.get(POD)?.first()?.clone(),
    })
}

fn sign(signer: Option<&NamedSigningKey>, claims: &DataplaneClaims) -> Result<String, String> {
    let family = TokenSecretFamily::dataplane(&claims.mesh);
    let named = signer.map(|(name, content)| (name.as_str(), content.as_slice()));
    let (id, key) = family.signing_key(named).map_err(|why| ErrorChain(&why).to_string())?;
    let issued = token::issue(&key, &id, claims, LIFE, OffsetDateTime::now_utc());
    issued.map(|issued| issued.token).map_err(|why| ErrorChain(&why).to_string())
}
