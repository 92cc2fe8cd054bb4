//! Reads the proxies and identities of Kuma and of Ursa. Both control planes have the same routes for them.
use std::collections::BTreeMap;
use std::time::Duration;

use ursa_ctl_client::client::{ApiResponse, BlockingClient};
use ursa_ctl_client::contexts::ContextStore;
use ursa_ctl_client::error::{Error, Result};
use ursa_model::{kuma_tags, labels};

use super::fields::{IdentitySpec, IdentityStatus, Index, Networking, Parsed, ProxyOverview, Specified};
use crate::access::ConnectionArgs;
use crate::kinds::part;
use crate::resource::{label, meta};
use crate::wait::{Until, Wait};

/// The end of the name of a stand-in at Kuma. Kuma deletes the Dataplane with the proxy's own name some time after the proxy has left.
pub(super) const AT_URSA: &str = "-at-ursa";

/// The overview of a Dataplane, at Kuma or at Ursa.
pub(super) type Proxy = Parsed<ProxyOverview>;
/// A MeshIdentity at Ursa.
pub(super) type Identity = Parsed<Specified<IdentitySpec, IdentityStatus>>;

impl Proxy {
    /// Returns the value of a label, or an empty text if it is absent.
    pub(super) fn label(&self, name: &str) -> &str {
        label(&self.resource, name)
    }

    pub(super) fn is_stand_in(&self) -> bool {
        self.label(labels::STAND_IN) == "true"
    }

    pub(super) fn networking(&self) -> &Networking {
        &self.dataplane.networking
    }

    pub(super) fn is_connected(&self) -> bool {
        self.insight.connection().is_some()
    }

    /// Whether the Dataplane tells callers to use all its inbounds.
    pub(super) fn is_ready(&self) -> bool {
        let mut used = self.networking().inbound.iter().filter(|inbound| inbound.state != "Ignored");
        used.all(|inbound| inbound.state != "NotReady" && inbound.health.as_ref().is_none_or(|health| health.ready))
    }

    /// Whether the proxy's Envoy has accepted listeners. Kuma calls a Dataplane ready before that.
    pub(super) fn has_listeners(&self) -> bool {
        let accepted = self
            .insight
            .connection()
            .map(|open| open.status.lds.responses_acknowledged.as_str());
        accepted.is_some_and(|count| !["", "0"].contains(&count))
    }
}

/// Returns the path of the resources of one kind in a mesh.
pub(super) fn path(mesh: &str, kind: &str) -> String {
    format!("/meshes/{}/{kind}", part(mesh))
}

/// Returns the proxies of a mesh, by name.
pub(super) fn proxies(client: &mut BlockingClient, mesh: &str) -> Result<BTreeMap<String, Proxy>> {
    let all = client.list(&path(mesh, "dataplanes/_overview"), usize::MAX)?;
    all.into_iter()
        .map(|one| Ok((meta(&one).name.to_owned(), Proxy::new(one)?)))
        .collect()
}

pub(super) fn identities(ursa: &mut BlockingClient, mesh: &str) -> Result<Vec<Identity>> {
    Identity::all(ursa.list(&path(mesh, "meshidentities"), usize::MAX)?)
}

pub(super) fn has_kuma_form(identity: &Identity) -> bool {
    identity.spec.spiffe_id.as_ref().and_then(|id| id.path.as_deref()) == Some(kuma_tags::PATH)
}

fn is_ursa(client: &mut BlockingClient) -> Result<bool> {
    Ok(client.read_as::<Index>("/")?.version.contains(".ursa."))
}

pub(super) fn require_kuma(mut client: BlockingClient) -> Result<BlockingClient> {
    match is_ursa(&mut client)? {
        true => Err(Error::usage(format!(
            "{} is Ursa: name the context that `ursactl login` made for Kuma",
            client.address()
        ))),
        false => Ok(client),
    }
}

/// Whether the control plane is Ursa's global one. Fails if it is Kuma.
pub(super) fn is_global(ursa: &mut BlockingClient) -> Result<bool> {
    match is_ursa(ursa)? {
        true => Ok(ursa.find("/zones/_applied")?.is_some()),
        false => Err(Error::usage(format!(
            "{} is Kuma: name Ursa's control plane with --context",
            ursa.address()
        ))),
    }
}

/// Opens the context `name` of Kuma's zone, and checks that `ursa` is a zone too. A token in a flag or a variable is never sent to Kuma.
pub(super) fn open_kuma(ursa: &mut BlockingClient, access: &ConnectionArgs, name: &str) -> Result<BlockingClient> {
    if is_global(ursa)? {
        return Err(Error::usage("this is the global control plane: name Ursa's zone with --context"));
    }
    require_kuma(BlockingClient::new(ContextStore::read(access.config.as_deref())?.named(name)?)?)
}

/// Waits until Ursa's proxies run all changes so far.
pub(super) fn wait_for(until: Until, ursa: &mut BlockingClient, timeout: Duration) -> Result<()> {
    let wait = Wait {
        wait: Some(until),
        timeout,
    };
    wait.after_writes(ursa, 0, &ApiResponse::default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn proxy_state_is_read_from_absent_null_and_unknown_fields() {
        let state = |inbound, subscriptions| {
            let networking = json!({"inbound": [inbound], "outbound": null, "admin": {"port": 9901}});
            let proxy = Proxy::new(json!({"dataplane": {"networking": networking}, "dataplaneInsight": {"subscriptions": subscriptions}}));
            proxy
                .map(|proxy| [proxy.is_ready(), proxy.is_connected(), proxy.has_listeners()])
                .ok()
        };
        let (ended, open) = (
            json!({"disconnectTime": "2026-01-01T00:00:00Z"}),
            json!({"disconnectTime": null, "status": {"lds": {}}}),
        );
        let serving = json!({"status": {"lds": {"responsesAcknowledged": "2"}}});
        assert_eq!(state(json!({}), json!(null)), Some([true, false, false]));
        assert_eq!(state(json!({"health": {}}), json!([ended, open])), Some([false, true, false]));
        assert_eq!(
            state(json!({"health": {}, "state": "Ignored"}), json!([serving])),
            Some([true, true, true])
        );
        assert_eq!(
            state(json!({"health": {"ready": true}}), json!([serving, ended])),
            Some([true, false, false])
        );
        assert_eq!(state(json!({"health": "unknown"}), json!([])), None);
        let ingress = Proxy::new(json!({"zoneIngress": {}, "zoneIngressInsight": {"subscriptions": [serving]}}));
        assert!(ingress.unwrap().is_connected());
    }
}
