//! Validates the Dataplanes that proxies send, and stores each with its proxy's phase (starting, serving or draining). The input is JSON or
//! YAML from Envoy's node metadata. The result is a stored Dataplane, or a typed error. Invariant: a write replaces only the stored version
//! that was checked. A concurrent change is a conflict.

use std::sync::Arc;

use tokio::sync::watch;
use tonic::Status;
use ursa_backend::fleet::MACHINE;
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, Timestamp, ZoneName,
    kind::{
        dataplane::{Dataplane, TransparentProxying},
        mesh_service::MeshService,
    },
    labels::{self, WritingControlPlane, computed},
    proxy_faults,
};
use ursa_policy::resolve_outbound;
use ursa_runtime::document;
use ursa_state::{Changeset, PutOp, RequestId, StoreView, WriteOp, WriteOpError, WritePrecondition};
use ursa_zone_world::{
    phase::{self, BY_PROXY, LIFECYCLE, ProxyPhase},
    proxy::ProxyId,
    world::ZoneSnapshot,
};

use super::auth::ProxyAuthenticator;
use crate::{
    derive::{addresses, services},
    to_store::ChangesetProposer,
};

/// Maximum number of attempts to mark a Dataplane as draining. An attempt fails if the Dataplane is changed concurrently.
const MARK_TRIES: usize = 5;

/// A validated Dataplane that a proxy sent.
#[derive(Clone, Debug)]
pub struct RegisteredDataplane {
    pub key: ResourceKey,
    pub proxy: ProxyId,
    /// The labels, including computed ones but not the phase label.
    pub labels: Labels,
    pub spec: Dataplane,
    /// The spec as the proxy sent it, or as it is stored.
    pub canonical: Arc<serde_json::Value>,
    given_labels: Labels,
}

impl RegisteredDataplane {
    /// Sets the redirect ports and the IP versions that the sidecar reported. Those that the Dataplane has already stay.
    pub fn redirect(&mut self, settings: TransparentProxying) {
        let given = self.spec.networking.transparent_proxying.get_or_insert_default();
        if given.redirect_port_inbound + given.redirect_port_outbound == 0 {
            given.redirect_port_inbound = settings.redirect_port_inbound;
            given.redirect_port_outbound = settings.redirect_port_outbound;
        }
        if given.ip_family_mode.is_empty() {
            given.ip_family_mode = settings.ip_family_mode;
        }
        if let Ok(canonical) = serde_json::to_value(&self.spec) {
            self.canonical = Arc::new(canonical);
        }
    }

    /// If the proxy's token names a machine of a fleet, labels the Dataplane with that machine's name. The fleet then counts the machine as
    /// present. `is_sent` says whether the proxy sent its own Dataplane. If a fleet machine did not, this returns an error.
    pub(super) fn name_machine(&mut self, machine: Option<String>, is_sent: bool) -> Result<(), Status> {
        match machine {
            Some(_) if !is_sent => return Err(Status::failed_precondition("a machine of a fleet must send its own Dataplane")),
            Some(machine) => self.labels.insert(MACHINE.into(), machine),
            None => self.labels.remove(MACHINE),
        };
        Ok(())
    }

    /// Returns warnings about outbounds to services that do not exist in this zone.
    pub fn without_service(&self, world: &ZoneSnapshot) -> Vec<String> {
        let (is_ingress, _) = self.spec.zone_listeners();
        let outbounds = self.spec.networking.outbound.iter().enumerate().filter(|_| !is_ingress);
        let references = outbounds.filter_map(|(i, o)| Some((i, o.backend_ref.as_ref()?)));
        let mesh = world.mesh(self.key.mesh());
        let namespace = self.labels.get(labels::K8S_NAMESPACE).map_or("", String::as_str);
        let lost = references
            .filter(|(_, reference)| mesh.is_none_or(|mesh| resolve_outbound(reference, namespace, &mesh.destinations).is_none()));
        lost.map(|(i, reference)| {
            format!("networking.outbound[{i}] gets no listener yet: there is no {reference} in this zone; it works as soon as that service exists")
        })
        .collect()
    }

    /// Returns the Dataplane as JSON, in the form that the proxy sends back in Envoy's node metadata.
    pub fn json(&self) -> String {
        let mut out = self.canonical.as_ref().clone();
        if let serde_json::Value::Object(fields) = &mut out {
            fields.insert("type".into(), "Dataplane".into());
            fields.insert("mesh".into(), self.proxy.mesh.as_ref().into());
            fields.insert("name".into(), self.proxy.name.as_ref().into());
            fields.insert("labels".into(), serde_json::json!(self.given_labels));
        }
        out.to_string()
    }
}

/// Why a Dataplane cannot be registered.
#[derive(Debug, thiserror::Error)]
pub enum RegistrationError {
    #[error("the Dataplane is not valid JSON or YAML: {0}")]
    Syntax(String),
    #[error("the resource has type {0:?}, not Dataplane")]
    Type(String),
    #[error(transparent)]
    Key(#[from] ursa_model::resource::InvalidResourceKey),
    #[error("the Dataplane is not valid: {0}")]
    Invalid(ursa_model::FieldViolations),
}

/// Checks and stores the Dataplanes that proxies send.
#[derive(Clone)]
pub struct DataplaneRegistrar {
    pub zone: ZoneName,
    /// Whether the proxies run in Kubernetes Pods. They are then named `POD.NAMESPACE`, and their
    /// workload is the Pod's ServiceAccount.
    pub in_pods: bool,
    pub views: watch::Receiver<StoreView>,
    pub store: Arc<dyn ChangesetProposer>,
    pub tokens: ProxyAuthenticator,
}

impl DataplaneRegistrar {
    /// Creates a registrar for a zone of machines, outside of Kubernetes.
    pub fn new(zone: ZoneName, views: watch::Receiver<StoreView>, store: Arc<dyn ChangesetProposer>) -> Self {
        Self {
            zone,
            in_pods: false,
            tokens: ProxyAuthenticator::new(views.clone()),
            views,
            store,
        }
    }

    pub fn view(&self) -> StoreView {
        self.views.borrow().clone()
    }

    pub fn mesh_exists(&self, mesh: &str) -> bool {
        ResourceKey::mesh_itself(mesh).is_ok_and(|key| self.views.borrow().get(&key).is_some())
    }

    /// Returns the stored Dataplane with this key.
    pub fn stored(&self, key: &ResourceKey) -> Option<RegisteredDataplane> {
        let resource = self.views.borrow().get(key).cloned()?;
        let spec = resource.spec().ok()?;
        Some(RegisteredDataplane {
            key: key.clone(),
            proxy: ProxyId::new(resource.mesh(), resource.name()),
            labels: phase::without(&resource.labels),
            given_labels: phase::without(&resource.labels),
            spec,
            canonical: Arc::new(resource.spec.to_value()),
        })
    }

    /// Returns warnings if callers cannot reach the proxy. Returns none in Kubernetes, where
    /// Services decide which proxies are called.
    pub fn not_called(&self, registered: &RegisteredDataplane) -> Vec<String> {
        let workload = registered.labels.get(labels::WORKLOAD).map_or("", String::as_str);
        if self.in_pods {
            return Vec::new();
        }
        let key = ResourceKey::new(Kind::MeshService, registered.key.mesh(), workload).ok();
        let stored = key.and_then(|key| self.views.borrow().get(&key).cloned());
        let derived = stored.filter(|service| service.label(labels::MANAGED_BY) == Some(services::MANAGED_BY));
        let service = derived.and_then(|service| service.spec::<MeshService>().ok());
        services::not_called(&registered.spec, workload, service.as_ref())
    }

    /// Parses a user's Dataplane from JSON or YAML, and rejects unknown fields by name. Also returns warnings about fields without effect.
    pub fn written(&self, text: &str) -> Result<(RegisteredDataplane, Vec<String>), RegistrationError> {
        let mut warnings = Vec::new();
        let registered = self.read(text, |value| {
            let written = Kind::Dataplane.written(value)?;
            warnings = written.warnings;
            Ok(written.spec)
        })?;
        Ok((registered, warnings))
    }

    /// Parses a Dataplane that this control plane, or an earlier version, gave to a proxy ([`RegisteredDataplane::json`]).
    pub fn check(&self, text: &str) -> Result<RegisteredDataplane, RegistrationError> {
        self.read(text, |value| (Kind::Dataplane.descriptor().canonical)(value.clone()))
    }

    /// Parses and validates a Dataplane. The function `canonical` converts the spec into the form in which it is stored.
    fn read(
        &self,
        text: &str,
        canonical: impl FnOnce(&serde_json::Value) -> Result<serde_json::Value, ursa_model::FieldViolations>,
    ) -> Result<RegisteredDataplane, RegistrationError> {
        let mut value: serde_json::Value = match serde_json::from_str(text) {
            Ok(value) => value,
            Err(_) => document::from_yaml(text).map_err(RegistrationError::Syntax)?,
        };
        let mut take = |field: &str| value.as_object_mut().and_then(|o| o.remove(field));
        let text_of = |v: Option<serde_json::Value>| v.and_then(|v| v.as_str().map(str::to_owned)).unwrap_or_default();
        let kind = text_of(take("type"));
        if kind != Kind::Dataplane.name() {
            return Err(RegistrationError::Type(kind));
        }
        let (mesh, name) = (text_of(take("mesh")), text_of(take("name")));
        let mut given: Labels = take("labels")
            .map(serde_json::from_value)
            .transpose()
            .map_err(|e| RegistrationError::Syntax(e.to_string()))?
            .unwrap_or_default();
        let key = ResourceKey::new(Kind::Dataplane, &mesh, &name)?;
        // Only a Pod proves its application.
        given.remove(ursa_model::application::LABEL);
        // Labels of a phase, a fault or a stand-in that were copied from a stored Dataplane are out of date.
        given.retain(|key, _| key != phase::LABEL && key != labels::STAND_IN && !proxy_faults::is_label(key));
        let mut found = ursa_model::FieldViolations::default();
        if let Err(err) = ursa_model::name::check_resource_name(&name) {
            found.add("name", err.to_string());
        }
        labels::validate_proxy_labels(&given, self.zone.as_str(), &mesh, &mut found);
        found.into_result().map_err(RegistrationError::Invalid)?;
        let canonical = canonical(&value).map_err(RegistrationError::Invalid)?;
        let spec: Dataplane = serde_json::from_value(canonical.clone()).map_err(|e| RegistrationError::Syntax(e.to_string()))?;
        let mut labels = computed(
            WritingControlPlane::Zone(self.zone.as_str()),
            Kind::Dataplane,
            key.mesh(),
            key.name(),
            given.clone(),
            Some(spec.zone_listeners()),
        );
        labels.insert(LIFECYCLE.into(), BY_PROXY.into());
        if self.in_pods {
            let namespace = key.name().rsplit_once('.').map(|(_, namespace)| namespace.to_owned());
            let account = labels.get(labels::WORKLOAD).cloned();
            labels.insert(labels::ENV.into(), labels::KUBERNETES.into());
            labels.extend(namespace.map(|namespace| (labels::K8S_NAMESPACE.into(), namespace)));
            labels.extend(account.map(|account| (labels::K8S_SERVICE_ACCOUNT.into(), account)));
        }
        Ok(RegisteredDataplane {
            key,
            proxy: ProxyId::new(&mesh, &name),
            labels,
            given_labels: given,
            spec,
            canonical: Arc::new(canonical),
        })
    }

    /// Stores the Dataplane with the given phase in place of `stored`, unless nothing would change. A draining Dataplane keeps the instance
    /// ID of the sidecar process that requested the drain.
    pub(super) async fn register(
        &self,
        registered: &RegisteredDataplane,
        stored: Option<&Resource>,
        phase: ProxyPhase,
    ) -> Result<(), Status> {
        let spec = phase.apply(&registered.canonical, false);
        let mut labels = phase.label(registered.labels.clone(), None);
        if let (ProxyPhase::Draining, Some(asked)) = (phase, stored.and_then(|s| s.label(phase::LABEL))) {
            labels.insert(phase::LABEL.into(), asked.to_owned());
        }
        // A reconnection says nothing about the application, so the fault labels stay until the sidecar restarts.
        let before = stored.filter(|_| phase != ProxyPhase::Starting).into_iter().flat_map(|s| &s.labels);
        labels.extend(
            before
                .filter(|(key, _)| proxy_faults::is_label(key))
                .map(|(key, value)| (key.clone(), value.clone())),
        );
        if stored.is_some_and(|r| r.spec == spec && r.labels == labels) {
            return Ok(());
        }
        // Write only if the stored Dataplane is still the version that the proxy's token was checked against. A concurrent change requires
        // a new check.
        let expect = stored.map_or(WritePrecondition::Absent, |r| WritePrecondition::Version(r.version));
        let put = PutOp {
            owner: ResourceKey::mesh_itself(registered.key.mesh()).ok(),
            key: registered.key.clone(),
            labels,
            spec,
            status: None,
            expect,
        };
        match self.store_atomic(vec![WriteOp::Put(put)]).await? {
            Ok(_) => Ok(()),
            Err(why @ (WriteOpError::Exists(_) | WriteOpError::Missing(_) | WriteOpError::Conflict { .. })) => Err(Status::aborted(
                format!("the Dataplane was changed at the same time, connect again: {why}"),
            )),
            Err(why) => Err(Status::failed_precondition(format!("the Dataplane cannot be stored: {why}"))),
        }
    }

    /// Marks a stored Dataplane as draining, and withdraws the zone address that was derived from it. `run` is the instance ID of the
    /// sidecar process that asks. Returns the zone revision of the change, or `None` if there is no such Dataplane.
    pub(super) async fn drain(&self, key: &ResourceKey, run: Option<&str>) -> Result<Option<u64>, Status> {
        let mut last = None;
        for _ in 0..MARK_TRIES {
            let view = self.view();
            let Some(stored) = view.get(key) else { return Ok(None) };
            let mut ops = Vec::from_iter(phase::drain(stored, run));
            let address = ResourceKey::new(Kind::MeshZoneAddress, key.mesh(), key.name()).ok();
            let derived = address.filter(|a| {
                view.get(a)
                    .is_some_and(|r| r.label(labels::MANAGED_BY) == Some(addresses::MANAGED_BY))
            });
            ops.extend(derived.map(WriteOp::delete));
            if ops.is_empty() {
                return Ok(Some(view.revision()));
            }
            match self.store_atomic(ops).await? {
                Ok(revision) => return Ok(Some(revision)),
                Err(why) => last = Some(why),
            }
        }
        let why = last.map(|w| w.to_string()).unwrap_or_default();
        Err(Status::aborted(format!("the Dataplane was changed concurrently too often: {why}")))
    }

    /// Ends the drain of a Dataplane, and returns whether it was draining. `given` is the spec that its proxy sent.
    pub(super) async fn recover(&self, key: &ResourceKey, given: Option<&serde_json::Value>) -> Result<bool, Status> {
        let view = self.view();
        match view.get(key).filter(|stored| ProxyPhase::of(stored) == ProxyPhase::Draining) {
            Some(stored) => self.serve(stored, given).await.map(|()| true),
            None => Ok(false),
        }
    }

    /// Puts a stored Dataplane into the phase Serving.
    pub(super) async fn serve(&self, stored: &Resource, given: Option<&serde_json::Value>) -> Result<(), Status> {
        match self.store_atomic(vec![phase::serve(stored, given)]).await? {
            Ok(_) => Ok(()),
            Err(why) => Err(Status::aborted(format!(
                "the Dataplane was changed at the same time, connect again: {why}"
            ))),
        }
    }

    pub(super) async fn store_atomic(&self, ops: Vec<WriteOp>) -> Result<Result<u64, WriteOpError>, Status> {
        let set = Changeset::atomic(RequestId(rand::random()), Timestamp::now(), ops);
        let applied = self.store.propose(set).await.map_err(Status::unavailable)?;
        Ok(match applied.rejected {
            None => Ok(applied.revision),
            Some((_, why)) => Err(why),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn dataplane_with_its_own_ports_gets_the_ip_versions_of_its_sidecar() {
        for (given, expected) in [("", "DualStack"), ("IPv4", "IPv4")] {
            let proxying = |port: u16, mode: &str| json!({"redirectPortInbound": port, "ipFamilyMode": mode});
            let mut registered = RegisteredDataplane {
                key: ResourceKey::new(Kind::Dataplane, "default", "a").unwrap(),
                proxy: ProxyId::new("default", "a"),
                labels: Labels::new(),
                spec: from_value(json!({"networking": {"address": "fd00::1", "transparentProxying": proxying(16006, given)}})).unwrap(),
                canonical: Arc::default(),
                given_labels: Labels::new(),
            };
            registered.redirect(from_value(proxying(15006, "DualStack")).unwrap());
            assert_eq!(registered.canonical["networking"]["transparentProxying"], proxying(16006, expected));
        }
    }
}
