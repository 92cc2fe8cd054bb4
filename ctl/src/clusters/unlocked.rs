//! The policies that let all callers into a namespace between `ursactl add` and `ursactl lock`. They are ordinary resources of the global
//! control plane, with the label [`UNLOCKED`].
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::Result;
use ursa_diagnosis::hazards::{LOCKED, UNLOCKED};
use ursa_diagnosis::suggest::MONITOR;
use ursa_model::hash::hashed;
use ursa_model::labels::{EFFECT, ENV, K8S_NAMESPACE, KUBERNETES, LISTENER_ZONE_EGRESS, POLICY_ROLE, ZONE};

use crate::kinds::part;
use crate::resource::{label, meta, yaml};
use crate::wait::{Until, Wait};

/// The value of [`UNLOCKED`] while `add` restarts Pods.
pub(crate) const ADDING: &str = "adding";
/// The value of [`UNLOCKED`] after `add`. From the policy's modification time on, the namespace's own Pods call with sidecars.
pub(crate) const RECORDING: &str = "recording";
/// The value of [`UNLOCKED`] while `uninstall` restarts Pods.
pub(crate) const LEAVING: &str = "leaving";

/// The fields of a spec that these commands read, whatever else it has.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Outline<'a> {
    #[serde(borrow)]
    target_ref: Target<'a>,
    rules: Vec<Rule<'a>>,
    trust_domain: &'a str,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Target<'a> {
    #[serde(borrow)]
    labels: BTreeMap<&'a str, &'a str>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Rule<'a> {
    #[serde(borrow)]
    default: TlsSettings<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TlsSettings<'a> {
    mode: &'a str,
}

impl<'a> Outline<'a> {
    fn of(resource: &'a Value) -> Self {
        resource
            .get("spec")
            .and_then(|spec| Self::deserialize(spec).ok())
            .unwrap_or_default()
    }

    /// Returns a label of the `targetRef`, or an empty text.
    fn target(&self, key: &str) -> &'a str {
        self.target_ref.labels.get(key).copied().unwrap_or_default()
    }
}

/// A namespace of one zone. An empty namespace stands for the whole zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scope<'a> {
    pub zone: &'a str,
    pub namespace: &'a str,
}

impl<'a> Scope<'a> {
    /// Returns the zone and the namespace that a policy's `targetRef` names. Each is empty if it names none.
    pub(crate) fn of(policy: &'a Value) -> Self {
        let spec = Outline::of(policy);
        Self {
            zone: spec.target(ZONE),
            namespace: spec.target(K8S_NAMESPACE),
        }
    }

    /// Whether a policy can apply to Pods of this scope, whatever labels they have.
    pub(crate) fn may_get(self, policy: &Value) -> bool {
        let fits = |named: &str, own: &str| named.is_empty() || own.is_empty() || named == own;
        let target = Scope::of(policy);
        let is_near = label(policy, POLICY_ROLE) == "system" || fits(label(policy, K8S_NAMESPACE), self.namespace);
        let is_in_zone = fits(label(policy, ZONE), self.zone) && fits(target.zone, self.zone);
        let spec = Outline::of(policy);
        let is_for_pods = fits(spec.target(ENV), KUBERNETES) && spec.target(LISTENER_ZONE_EGRESS).is_empty();
        label(policy, EFFECT) != "shadow" && is_for_pods && is_near && is_in_zone && fits(target.namespace, self.namespace)
    }

    /// Builds the MeshTLS that lets callers without a sidecar in, and lets sidecars call the Pods that have none.
    pub(crate) fn permissive(self, mesh: &str, state: &str) -> Value {
        let spec = json!({"targetRef": self.target(), "rules": [{"default": {"mode": "Permissive"}}]});
        self.mesh_tls(mesh, "unlocked", state, &spec)
    }

    /// Builds the MeshTLS that marks the namespace as locked. It has no rules. By it, the zone knows that the Pods must have sidecars.
    pub(crate) fn lock_mark(self, mesh: &str) -> Value {
        self.mesh_tls(mesh, "locked", LOCKED, &json!({"targetRef": self.target()}))
    }

    fn target(self) -> Value {
        let labels = [(ZONE, self.zone), (K8S_NAMESPACE, self.namespace)];
        json!({"kind": "Dataplane", "labels": BTreeMap::from_iter(labels.into_iter().filter(|(_, value)| !value.is_empty()))})
    }

    fn mesh_tls(self, mesh: &str, prefix: &str, state: &str, spec: &Value) -> Value {
        let Self { zone, namespace } = self;
        // The name becomes a label value, which has at most 63 characters.
        let readable = format!("{prefix}-{zone}-{namespace}");
        let name = hashed(mesh, format!("{readable:.46}").trim_end_matches('-'), &[zone, "/", namespace]);
        json!({"type": "MeshTLS", "mesh": mesh, "name": name, "labels": {UNLOCKED: state}, "spec": spec})
    }
}

/// Builds the MeshTrafficPermission that accompanies a MeshTLS: it has the same name and target, and allows these prefixes of SPIFFE IDs.
pub(crate) fn permission_beside(tls: &Value, prefixes: &BTreeSet<String>) -> Value {
    let rule = |prefix: &String| json!({"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": prefix}}]}});
    let spec = json!({"targetRef": tls.pointer("/spec/targetRef"), "rules": Value::from_iter(prefixes.iter().map(rule))});
    json!({"type": "MeshTrafficPermission", "mesh": meta(tls).mesh, "name": meta(tls).name, "labels": tls.get("labels"), "spec": spec})
}

/// Returns a policy without the label [`UNLOCKED`], so that `lock` leaves it alone.
pub(crate) fn as_own(policy: &Value) -> Value {
    let mut policy = policy.clone();
    if let Some(Value::Object(labels)) = policy.get_mut("labels") {
        labels.remove(UNLOCKED);
    }
    policy
}

/// Returns the prefixes of the SPIFFE IDs of one zone, or of all. The prefix for all covers later zones too, if they have the default trust domain.
pub(crate) fn id_prefixes(trusts: &[Value], mesh: &str, zone: Option<&str>) -> BTreeSet<String> {
    let default = zone.map_or(format!("spiffe://{mesh}."), |zone| format!("spiffe://{mesh}.{zone}.mesh.local/"));
    let is_meant = |trust: &&Value| zone.is_none_or(|zone| ["", zone].contains(&label(trust, ZONE)));
    let prefixes = trusts
        .iter()
        .filter(is_meant)
        .map(|trust| format!("spiffe://{}/", Outline::of(trust).trust_domain));
    prefixes
        .filter(|prefix| !prefix.starts_with(&default))
        .chain([default.clone()])
        .collect()
}

/// Whether `add` and `lock` leave a policy alone: it is the user's own, or of an interrupted `uninstall`.
pub(crate) fn is_foreign(policy: &Value) -> bool {
    ["", LEAVING].contains(&label(policy, UNLOCKED)) && !is_for_scrapes(policy)
}

/// Whether `add` or `lock` has written a MeshTLS in order to pass scrapes.
pub(crate) fn is_for_scrapes(policy: &Value) -> bool {
    !label(policy, MONITOR).is_empty()
}

/// Whether `add`, `lock` or `uninstall` has written a policy in order to let callers in.
pub(crate) fn is_opening(policy: &Value) -> bool {
    !["", LOCKED].contains(&label(policy, UNLOCKED))
}

/// Whether a MeshTLS that is not of `add` or `lock` sets a mode.
pub(crate) fn sets_mode(policy: &Value, mode: &str) -> bool {
    is_foreign(policy) && Outline::of(policy).rules.iter().any(|rule| rule.default.mode == mode)
}

/// Lists all resources of a mesh in a collection, such as `meshtlses`.
pub(crate) fn list(client: &mut BlockingClient, mesh: &str, collection: &str) -> Result<Vec<Value>> {
    client.list(&format!("/meshes/{}/{collection}", part(mesh)), usize::MAX)
}

/// Returns the entry that deletes a resource in a changeset or a rollout.
pub(crate) fn reference(resource: &Value) -> Value {
    let resource = meta(resource);
    json!({"type": resource.kind, "mesh": resource.mesh, "name": resource.name})
}

/// Writes resources, and waits until the connected proxies run them.
pub(crate) fn write(client: &mut BlockingClient, resources: &[Value], timeout: Duration) -> Result<()> {
    let answer = client.call(Method::POST, "/changesets", Some(&json!(resources)))?;
    Wait {
        wait: Some(Until::Proxies),
        timeout,
    }
    .after_writes(client, 0, &answer)
}

/// Returns the names of the connected zones.
pub(crate) fn online_zones(client: &mut BlockingClient) -> Result<BTreeSet<String>> {
    let applied: ursa_api::applied::ZoneSyncStateList = client.read_as("/zones/_applied")?;
    Ok(applied.zones.into_iter().filter(|zone| zone.online).map(|zone| zone.name).collect())
}

/// Formats resources as the YAML documents that `ursactl apply` takes.
pub(crate) fn documents(resources: &[Value]) -> Result<String> {
    resources.iter().map(|resource| Ok(format!("---\n{}", yaml(resource)?))).collect()
}
