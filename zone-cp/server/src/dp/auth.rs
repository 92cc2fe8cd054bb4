//! Authenticates proxies: checks dataplane tokens against the signing keys of the Dataplane's mesh.
//! Source: Kuma, `pkg/xds/auth/universal/authenticator.go`.

use std::sync::Arc;

use time::OffsetDateTime;
use tokio::sync::watch;
use ursa_backend::{fleet, keys};
use ursa_model::{Kind, Resource, kind::dataplane::Dataplane, labels};
use ursa_pki::token::{self, DataplaneClaims, SecretsVersion, TokenSecretFamily, TokenVerifier, VerifierCache};
use ursa_policy::ParsedResource;
use ursa_state::{ControlPlaneRole, ResourceCatalog, StoreView};
use ursa_zone_world::{identity, proxy::ProxyId, world::MeshSnapshot};

use super::token_uses::ProxyTokenUsage;

/// Why a proxy is refused.
#[derive(Debug, thiserror::Error)]
pub enum ProxyAuthError {
    #[error("a dataplane token is required (metadata `authorization`)")]
    NoToken,
    #[error("dataplane token refused: {0}")]
    Token(#[from] token::Error),
    #[error(
        "machine {0} has no place in its fleet in this zone: the place was deleted, or the machine was away for too long; join again with an invitation"
    )]
    NoPlace(String),
    #[error("mesh {0:?} has no dataplane token signing key")]
    NoKey(String),
    #[error("the token is for {claim} {token:?}, the proxy is {proxy:?}")]
    Mismatch { claim: &'static str, token: String, proxy: String },
    #[error("the token requires label {key} to be one of {allowed:?}, the Dataplane has {}", have.as_deref().unwrap_or("none"))]
    Tag {
        key: String,
        allowed: Vec<String>,
        have: Option<String>,
    },
    #[error(
        "the token is not bound to a workload, but MeshIdentity {identity} derives the proxy's SPIFFE ID from label kuma.io/workload; generate the token with --workload {workload}"
    )]
    Unbound { identity: String, workload: String },
    #[error("the token does not name {}, by which MeshIdentity {identity} decides the proxy's SPIFFE ID", .tags.join(" and "))]
    UnboundLabels { identity: String, tags: Vec<String> },
    #[error("the stored Dataplane is that of an ingress or egress, and the token lacks the tag {0}=enabled")]
    NoZoneProxy(&'static str),
    #[error("the zone makes the Dataplane of a Pod, so its proxy must not send one")]
    OwnDataplane,
    #[error("a Dataplane of this name exists, and the token is not valid for it: {0}")]
    Taken(#[source] Box<ProxyAuthError>),
    #[error(
        "the Dataplane has no label kuma.io/workload, which the SPIFFE ID of MeshIdentity {identity} is made of; `ursactl migrate` adds it to a Dataplane of Kuma 2"
    )]
    NoWorkload { identity: String },
}

/// Checks proxies' tokens against the signing keys that are currently stored. Clones share their caches.
#[derive(Clone, Debug)]
pub struct ProxyAuthenticator {
    views: watch::Receiver<StoreView>,
    verifiers: Arc<VerifierCache<DataplaneClaims>>,
    pub uses: ProxyTokenUsage,
}

impl ProxyAuthenticator {
    pub fn new(views: watch::Receiver<StoreView>) -> Self {
        Self {
            views,
            verifiers: Arc::default(),
            uses: ProxyTokenUsage::default(),
        }
    }

    /// Checks a proxy's token against the proxy's identity and Dataplane. This runs once per stream. If the Dataplane or identity changes
    /// later, it is checked against the token's workload when the next certificate is issued.
    pub fn authenticate(
        &self,
        mesh: Option<&MeshSnapshot>,
        proxy: &ProxyId,
        dataplane: &ParsedResource<Dataplane>,
        token: Option<&str>,
        now: OffsetDateTime,
    ) -> Result<DataplaneClaims, ProxyAuthError> {
        let claims = self.claims(proxy, token, now)?;
        check_bounds(&claims, proxy, &dataplane.resource)?;
        check_workload(&claims, mesh, dataplane)?;
        Ok(claims)
    }

    /// Checks only that a token belongs to the proxy's mesh. Use it when the proxy's Dataplane is not stored yet.
    pub fn is_of_mesh(&self, proxy: &ProxyId, token: Option<&str>, now: OffsetDateTime) -> Result<(), ProxyAuthError> {
        self.claims(proxy, token, now).map(drop)
    }

    /// Checks that a token may act for the proxy of a stored Dataplane, such as to drain it or to read its hostnames.
    pub fn may_speak_for(
        &self,
        proxy: &ProxyId,
        stored: &Resource,
        token: Option<&str>,
        now: OffsetDateTime,
    ) -> Result<(), ProxyAuthError> {
        check_bounds(&self.claims(proxy, token, now)?, proxy, stored)?;
        self.uses.shown(proxy, token.unwrap_or_default());
        Ok(())
    }

    /// Waits until a token that was valid at `accepted` is revoked, or loses its signing key. Its expiry ends no stream.
    pub(super) async fn revoked(
        &self,
        proxy: &ProxyId,
        token: Option<&str>,
        accepted: OffsetDateTime,
        mut changes: watch::Receiver<()>,
    ) -> ProxyAuthError {
        use token::Error::{BadSignature, Revoked, UnknownKey};
        while changes.changed().await.is_ok() {
            if let Err(denied @ ProxyAuthError::Token(Revoked { .. } | UnknownKey(_) | BadSignature)) = self.claims(proxy, token, accepted)
            {
                return denied;
            }
        }
        std::future::pending().await
    }

    /// Checks that a token is also valid for the stored Dataplane that a proxy is about to replace. Otherwise a token that is not bound to
    /// a proxy name could replace another proxy's Dataplane. The requirements of MeshIdentities are checked only for the new Dataplane.
    /// Source: Kuma, `validateUpsert` in `pkg/xds/server/callbacks/dataplane_lifecycle.go`.
    pub fn may_replace(&self, proxy: &ProxyId, stored: &Resource, token: Option<&str>, now: OffsetDateTime) -> Result<(), ProxyAuthError> {
        check_bounds(&self.claims(proxy, token, now)?, proxy, stored).map_err(|denied| ProxyAuthError::Taken(Box::new(denied)))
    }

    fn claims(&self, proxy: &ProxyId, token: Option<&str>, now: OffsetDateTime) -> Result<DataplaneClaims, ProxyAuthError> {
        let token = token
            .map(|t| t.strip_prefix("Bearer ").unwrap_or(t).trim())
            .filter(|t| !t.is_empty())
            .ok_or(ProxyAuthError::NoToken)?;
        let verifier = self.verifier(&proxy.mesh);
        if verifier.known().keys.is_empty() {
            return Err(ProxyAuthError::NoKey(proxy.mesh.to_string()));
        }
        let valid = verifier.validate(token, now)?;
        match valid.claims.machine {
            Some(machine) if !fleet::is_enrolled_machine(&self.views.borrow(), &machine) => Err(ProxyAuthError::NoPlace(machine)),
            _ => Ok(valid.claims),
        }
    }

    /// Returns the verifier for a mesh, with the keys of the global control plane and those of this zone.
    fn verifier(&self, mesh: &str) -> Arc<TokenVerifier<DataplaneClaims>> {
        let view = self.views.borrow().clone();
        let secrets = view.list_in(Kind::Secret, mesh).chain(view.list(Kind::GlobalSecret));
        let of_tokens = secrets.filter(|secret| secret.name().contains("dataplane-token-"));
        let family = TokenSecretFamily::dataplane(mesh);
        let of_mesh = of_tokens.filter(|secret| secret.kind() == Kind::Secret || secret.name().ends_with(family.revocations()));
        let version = SecretsVersion {
            history: view.history_id().0,
            revisions: of_mesh.map(|secret| secret.mod_revision).collect(),
        };
        self.verifiers.of(mesh, version, || {
            let catalog = ResourceCatalog {
                role: ControlPlaneRole::Zone,
                durable: view.clone(),
                observed: Default::default(),
            };
            let known = keys::known(&catalog, &family, mesh);
            for (secret, error) in &known.unreadable {
                tracing::warn!(mesh, secret, %error, "dataplane tokens signed with this key are refused: it cannot be read");
            }
            known
        })
    }
}

/// Whether a token lets its proxy publish an address of the zone: it must carry the tag of a zone ingress,
/// `kuma.io/listener-zoneingress: enabled`. Otherwise any sidecar could draw the traffic of other zones to itself.
pub fn may_advertise(claims: &DataplaneClaims) -> bool {
    has_tag(claims, labels::LISTENER_ZONE_INGRESS)
}

/// Whether a token lets its proxy register itself as an egress: it must carry the tag
/// `kuma.io/listener-zoneegress: enabled`. Otherwise any sidecar could read the traffic that other
/// proxies send to external servers.
pub fn may_be_egress(claims: &DataplaneClaims) -> bool {
    has_tag(claims, labels::LISTENER_ZONE_EGRESS)
}

/// Whether a token lets its proxy open and accept tunnels between zones. Only the token of a zone ingress does. In Kubernetes, the egress
/// tag is accepted too, because an ingress' token has only that tag there.
pub fn may_carry_tunnels(claims: &DataplaneClaims, in_pods: bool) -> bool {
    may_advertise(claims) || (in_pods && may_be_egress(claims))
}

fn has_tag(claims: &DataplaneClaims, listener: &str) -> bool {
    let allowed = claims.tags.get(listener);
    allowed.is_some_and(|allowed| allowed.iter().any(|a| a == "enabled"))
}

/// Checks that the proxy and its Dataplane match the name, mesh, labels and workload that the token is restricted to.
fn check_bounds(claims: &DataplaneClaims, proxy: &ProxyId, resource: &Resource) -> Result<(), ProxyAuthError> {
    for (claim, token, proxy) in [("name", &claims.name, &proxy.name), ("mesh", &claims.mesh, &proxy.mesh)] {
        if !token.is_empty() && token.as_str() != proxy.as_ref() {
            return Err(ProxyAuthError::Mismatch {
                claim,
                token: token.clone(),
                proxy: proxy.to_string(),
            });
        }
    }
    for (key, allowed) in &claims.tags {
        let have = resource.label(key);
        if !have.is_some_and(|have| allowed.iter().any(|a| a == have)) {
            return Err(ProxyAuthError::Tag {
                key: key.clone(),
                allowed: allowed.clone(),
                have: have.map(str::to_owned),
            });
        }
    }
    let workload = resource.label(labels::WORKLOAD);
    if !claims.workload.is_empty() && workload != Some(claims.workload.as_str()) {
        return Err(ProxyAuthError::Mismatch {
            claim: "workload",
            token: claims.workload.clone(),
            proxy: workload.unwrap_or_default().to_owned(),
        });
    }
    Ok(())
}

/// If the proxy's SPIFFE ID contains the workload, checks that the Dataplane has a workload label
/// and the token is bound to a workload.
fn check_workload(
    claims: &DataplaneClaims,
    mesh: Option<&MeshSnapshot>,
    dataplane: &ParsedResource<Dataplane>,
) -> Result<(), ProxyAuthError> {
    let workload = dataplane.resource.label(labels::WORKLOAD);
    let chosen = mesh.and_then(|m| m.identities_of(dataplane).first().copied().cloned());
    if let Some(identity) = chosen.filter(|i| identity::uses_workload(&i.spec)) {
        let identity_name = identity.resource.display_name().to_owned();
        match workload {
            None => return Err(ProxyAuthError::NoWorkload { identity: identity_name }),
            Some(workload) if claims.workload.is_empty() => {
                return Err(ProxyAuthError::Unbound {
                    identity: identity_name,
                    workload: workload.to_owned(),
                });
            }
            Some(_) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ursa_backend::keys::KEPT_PREFIX;
    use ursa_model::{Labels, ResourceKey, Timestamp, kind::secret::Secret};
    use ursa_pki::token::SigningKey;
    use ursa_state::{Changeset, HistoryId, PutOp, RequestId, StoreCommand, StoreState, WriteOp, WritePrecondition};

    use super::*;

    /// A mesh with these Secrets.
    fn view(secrets: &[(String, &[u8])]) -> StoreView {
        let mut state = StoreState::default();
        state.apply(1, &StoreCommand::Init { history: HistoryId(1) });
        write(&mut state, 2, secrets)
    }

    fn write(state: &mut StoreState, index: u8, secrets: &[(String, &[u8])]) -> StoreView {
        let put = |(name, data): &(String, &[u8])| {
            WriteOp::Put(PutOp {
                key: ResourceKey::new(Kind::Secret, "default", name).unwrap(),
                labels: Labels::new(),
                spec: serde_json::to_value(Secret::of(data)).unwrap(),
                status: None,
                owner: None,
                expect: WritePrecondition::Any,
            })
        };
        let set = Changeset::atomic(RequestId(index.into()), Timestamp(1), secrets.iter().map(put).collect());
        assert!(state.apply(index.into(), &StoreCommand::Change(set)).rejected.is_none());
        state.view().clone()
    }

    #[test]
    fn cached_token_is_still_checked_for_scope_and_revocation() {
        let now = OffsetDateTime::now_utc();
        let key = SigningKey::generate().unwrap();
        let claims = DataplaneClaims {
            mesh: "default".into(),
            name: "web-1".into(),
            ..DataplaneClaims::default()
        };
        let issued = token::issue(&key, "1", &claims, Duration::from_secs(60), now).unwrap();
        let mut state = StoreState::default();
        state.apply(1, &StoreCommand::Init { history: HistoryId(1) });
        let name = "dataplane-token-signing-key-default-1".to_owned();
        let before = write(&mut state, 2, &[(name, key.private_pem().as_bytes())]);
        let name = "dataplane-token-revocations-default".to_owned();
        let after = write(&mut state, 3, &[(name, issued.jti.as_bytes())]);
        // Any resource can stand in for the Dataplane, because only its labels are read.
        let stored = before.iter().next().unwrap();
        let views = watch::Sender::new(before.clone());
        let tokens = ProxyAuthenticator::new(views.subscribe());
        let check = |view: &StoreView, mesh, name, now| {
            views.send_replace(view.clone());
            tokens.may_speak_for(&ProxyId::new(mesh, name), stored, Some(&issued.token), now)
        };
        for _ in 0..2 {
            check(&before, "default", "web-1", now).unwrap();
        }
        assert!(matches!(
            check(&before, "default", "web-2", now),
            Err(ProxyAuthError::Mismatch { .. })
        ));
        assert!(matches!(check(&before, "other", "web-1", now), Err(ProxyAuthError::NoKey(_))));
        let later = now + Duration::from_secs(3600);
        assert!(matches!(check(&before, "default", "web-1", later), Err(ProxyAuthError::Token(_))));
        let revoked = check(&after, "default", "web-1", now);
        assert!(matches!(revoked, Err(ProxyAuthError::Token(token::Error::Revoked { .. }))));
    }

    #[test]
    fn tokens_of_a_zone_that_joined_a_global_work_beside_those_of_the_global() {
        let now = OffsetDateTime::now_utc();
        let [of_global, of_zone, other] = [(); 3].map(|()| SigningKey::generate().unwrap());
        let claims = DataplaneClaims {
            mesh: "default".into(),
            ..DataplaneClaims::default()
        };
        let issued = |key: &SigningKey| token::issue(key, "1", &claims, Duration::from_secs(60), now).unwrap();
        let revoked = issued(&of_zone);
        let key = "dataplane-token-signing-key-default-1";
        let view = view(&[
            (key.to_owned(), of_global.private_pem().as_bytes()),
            (format!("{KEPT_PREFIX}{key}"), of_zone.private_pem().as_bytes()),
            (format!("{KEPT_PREFIX}dataplane-token-revocations-default"), revoked.jti.as_bytes()),
        ]);
        let proxy = ProxyId {
            mesh: "default".into(),
            name: "web-1".into(),
        };
        let tokens = ProxyAuthenticator::new(watch::channel(view).1);
        let check = |token: &str| tokens.claims(&proxy, Some(token), now);
        assert_eq!(check(&issued(&of_global).token).unwrap().mesh, "default");
        assert_eq!(check(&issued(&of_zone).token).unwrap().mesh, "default");
        assert!(matches!(
            check(&issued(&other).token),
            Err(ProxyAuthError::Token(token::Error::BadSignature))
        ));
        assert!(matches!(
            check(&revoked.token),
            Err(ProxyAuthError::Token(token::Error::Revoked { .. }))
        ));
    }
}
