//! The health checks of a zone's Kubernetes cluster: whether the API server responds, whether Pods lack their sidecar, whether sidecars
//! trust an earlier CA of the control plane, whether virtual IPs hide the cluster's addresses, and which ports lack a protocol.
//!
//! Tasks keep the facts up to date, so a check never waits for the API server. A fact that has not been read is unknown.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use kube::{Api, Client, ResourceExt, core::PartialObjectMeta};
use parking_lot::Mutex;
use tokio::{sync::mpsc, time::Instant};
use ursa_diagnosis::{
    CheckFinding, CheckStatus, FindingCode, FindingSubject,
    hazards::{LOCKED, UNLOCKED},
    listed,
};
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::mesh_tls::MeshTls,
    labels::{K8S_NAMESPACE, ZONE},
};
use ursa_pki::TrustBundle;
use ursa_plane::ControlPlaneProcess;
use ursa_runtime::{error::ErrorChain, heartbeat, lease::within, tasks::TaskExitPolicy};
use ursa_zone_world::ranges::VirtualIpRanges;

use super::{
    Config,
    admission::OF_OPENSHIFT,
    inject::{self, INJECTED, INJECTION},
    protocols::UndeclaredPort,
    services::cluster_ips,
    watch::{Access, Update, Watch},
};

mod protocols;

/// Interval and timeout of the request that probes the API server.
const PROBE: Duration = Duration::from_secs(5);
/// The check fails if the API server has not responded for this long. A restart of the API server takes less.
const SILENT: Duration = Duration::from_secs(20);

/// The facts that the cluster's health checks read. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Checks(Arc<Mutex<Facts>>);

#[derive(Default)]
struct Facts {
    /// The namespace of this control plane. Its Pods get no sidecar.
    own_namespace: String,
    virtual_ips: VirtualIpRanges,
    /// The addresses that lie in `virtual_ips`, with their owners, by namespace.
    overlaps: BTreeMap<String, Vec<String>>,
    /// The ports that stay TCP without being declared, by namespace and MeshService.
    undeclared: BTreeMap<String, BTreeMap<ResourceKey, Vec<UndeclaredPort>>>,
    /// The CA of this control plane's certificates.
    ca_pem: String,
    /// When the first of the consecutive failed probes began, and why the last one failed.
    silent: Option<(Instant, String)>,
    /// The namespaces whose Pods get a sidecar. `None` until they are read.
    namespaces: Option<BTreeSet<String>>,
    /// The problems of Pods, by namespace and name. `None` until the Pods are read.
    pods: Option<BTreeMap<String, Vec<(String, Problem)>>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Problem {
    /// The field says whether the Pod asks for a sidecar itself.
    NoSidecar(bool),
    OldCa,
}

/// If the Pod runs without a sidecar and has not opted out, returns whether it asks for a sidecar itself. The rules are those of the
/// webhooks in [`super::admission`].
fn lacks_sidecar(pod: &impl ResourceExt) -> Option<bool> {
    let injection = pod.labels().get(INJECTION).map(String::as_str);
    let is_exempt =
        injection.is_some_and(|value| inject::DISABLED.contains(&value)) || OF_OPENSHIFT.iter().any(|key| pod.labels().contains_key(*key));
    let has_sidecar = pod.annotations().get(INJECTED).is_some_and(|value| value == "true");
    (!is_exempt && !has_sidecar && pod.meta().deletion_timestamp.is_none())
        .then_some(injection.is_some_and(|value| inject::ENABLED.contains(&value)))
}

/// Whether two bundles of CAs have no certificate in common.
fn is_other_ca(trusted: &str, own: &str) -> bool {
    if trusted == own {
        return false;
    }
    let (Ok(trusted), Ok(own)) = (TrustBundle::parse(trusted), TrustBundle::parse(own)) else {
        return false;
    };
    !trusted.certificates().iter().any(|ca| own.certificates().contains(ca))
}

impl Checks {
    /// Records the problems of one namespace's Pods.
    pub(super) fn note_pods<'a>(&self, namespace: &str, pods: impl Iterator<Item = &'a Pod>) {
        let own = self.0.lock().ca_pem.clone();
        let has_ended = |pod: &Pod| {
            matches!(
                pod.status.as_ref().and_then(|status| status.phase.as_deref()),
                Some("Succeeded" | "Failed")
            )
        };
        let problem = |pod: &Pod| {
            let is_old = pod.metadata.deletion_timestamp.is_none() && inject::trusted_ca(pod).is_some_and(|ca| is_other_ca(ca, &own));
            let problem = lacks_sidecar(pod).map(Problem::NoSidecar).or(is_old.then_some(Problem::OldCa))?;
            Some((pod.name_any(), problem))
        };
        let found: Vec<_> = pods.filter(|pod| !has_ended(pod)).filter_map(problem).collect();
        let mut facts = self.0.lock();
        let all = facts.pods.get_or_insert_default();
        match found.is_empty() {
            true => all.remove(namespace),
            false => all.insert(namespace.to_owned(), found),
        };
    }

    /// Records the addresses of one namespace's Pods and Services that lie in the ranges of virtual IPs.
    pub(super) fn note_addresses<'a>(
        &self,
        namespace: &str,
        pods: impl Iterator<Item = &'a Pod>,
        services: impl Iterator<Item = &'a Service>,
    ) {
        let of_pods = pods.flat_map(|pod| crate::pod_state::addresses(pod).map(move |ip| (ip, "Pod", &pod.metadata)));
        let of_services = services.flat_map(|service| cluster_ips(service).map(move |ip| (ip, "Service", &service.metadata)));
        let mut facts = self.0.lock();
        let hidden = of_pods
            .chain(of_services)
            .filter(|(ip, ..)| ip.parse().is_ok_and(|ip| facts.virtual_ips.contains(ip)));
        let mut found = Vec::from_iter(
            hidden.map(|(ip, kind, object)| format!("{ip} of {kind} {namespace}/{}", object.name.as_deref().unwrap_or_default())),
        );
        found.dedup();
        match found.is_empty() {
            true => facts.overlaps.remove(namespace),
            false => facts.overlaps.insert(namespace.to_owned(), found),
        };
    }

    /// Replaces the undeclared ports of the Services of one namespace that a pass has translated.
    pub(super) fn note_undeclared(
        &self,
        namespace: &str,
        is_translated: impl Fn(&ResourceKey) -> bool,
        mut found: BTreeMap<ResourceKey, Vec<UndeclaredPort>>,
    ) {
        let mut facts = self.0.lock();
        let before = facts.undeclared.remove(namespace).unwrap_or_default();
        found.extend(before.into_iter().filter(|(key, _)| !is_translated(key)));
        if !found.is_empty() && namespace != facts.own_namespace {
            facts.undeclared.insert(namespace.to_owned(), found);
        }
    }

    /// Returns the findings about the ports that stay TCP without being declared.
    pub(super) fn of_protocols(&self) -> Vec<CheckFinding> {
        let facts = self.0.lock();
        let all = facts.undeclared.iter();
        protocols::findings(all.flat_map(|(namespace, services)| services.values().flatten().map(move |port| (namespace.as_str(), port))))
    }

    fn note_namespaces(&self, update: Update<PartialObjectMeta<Namespace>>) {
        let mut facts = self.0.lock();
        let all = facts.namespaces.get_or_insert_default();
        match update {
            Update::Listed(listed, _) => *all = listed.iter().map(ResourceExt::name_any).collect(),
            Update::Applied(one) => drop(all.insert(one.name_any())),
            Update::Deleted(one) => drop(all.remove(&one.name_any())),
        }
    }

    /// Sends one request that the API server must answer from its database, and records the result.
    async fn probe(&self, namespaces: &Api<Namespace>) {
        let (began, own) = (Instant::now(), self.0.lock().own_namespace.clone());
        let error = match within(PROBE, namespaces.get_metadata_opt(&own)).await {
            Ok(Ok(_)) => None,
            Ok(Err(error)) => Some(ErrorChain(&error).to_string()),
            Err(_) => Some("requests time out".to_owned()),
        };
        let mut facts = self.0.lock();
        let since = facts.silent.take().map_or(began, |(since, _)| since);
        facts.silent = error.map(|why| (since, why));
    }

    fn findings(&self) -> Vec<CheckFinding> {
        let facts = self.0.lock();
        [
            facts.api_server(),
            facts.without_sidecar(),
            facts.old_cas(),
            overlap(facts.overlaps.values().flatten().cloned().collect()),
        ]
        .into_iter()
        .flatten()
        .collect()
    }
}

impl Facts {
    fn api_server(&self) -> Option<CheckFinding> {
        let (since, why) = self.silent.as_ref().filter(|(since, _)| since.elapsed() >= SILENT)?;
        Some(CheckFinding::new(
            CheckStatus::Failed,
            format!(
                "The Kubernetes API server has not served the control plane for {} s: {why}",
                since.elapsed().as_secs()
            ),
            "Repair the cluster's API server. Running Pods keep their configuration, but the mesh sees no new Pods, Services or policies",
        ))
    }

    fn problems(&self) -> impl Iterator<Item = (&str, &str, Problem)> {
        let all = self.pods.iter().flatten();
        all.flat_map(|(namespace, pods)| pods.iter().map(move |(pod, problem)| (namespace.as_str(), pod.as_str(), *problem)))
    }

    fn without_sidecar(&self) -> Option<CheckFinding> {
        let (Some(namespaces), Some(_)) = (&self.namespaces, &self.pods) else {
            let message = "Pods without a sidecar are not known: the cluster's Pods and namespaces have not been read yet";
            return Some(CheckFinding::new(CheckStatus::Unknown, message, ""));
        };
        let needs_sidecar = |(namespace, _, problem): &(&str, &str, Problem)| {
            let is_labelled = *namespace != "kube-system" && namespaces.contains(*namespace);
            *namespace != self.own_namespace && matches!(problem, Problem::NoSidecar(asks) if *asks || is_labelled)
        };
        let pods = names(self.problems().filter(needs_sidecar))?;
        Some(CheckFinding::new(
            CheckStatus::Warning,
            format!("Pods of the mesh run without a sidecar, so their calls have no encryption and no permissions: {pods}"),
            format!("Restart them. If a Pod shall stay outside of the mesh, give it the label `{INJECTION}: disabled`"),
        ))
    }

    /// Returns the failure of a namespace that `ursactl lock` has locked, if it has lost its label and Pods run without sidecars.
    fn lost_lock(&self, mark: &Resource, zone: &str) -> Option<CheckFinding> {
        let is_mark = mark.label(UNLOCKED) == Some(LOCKED);
        let labels = is_mark.then(|| mark.spec::<MeshTls>().ok()?.target_ref?.labels).flatten()?;
        let namespace = labels
            .get(K8S_NAMESPACE)
            .filter(|_| labels.get(ZONE).is_some_and(|own| own == zone))?;
        if self.namespaces.as_ref()?.contains(namespace) {
            return None;
        }
        let lacks_sidecar = |(own, _, problem): &(&str, &str, Problem)| own == namespace && matches!(problem, Problem::NoSidecar(_));
        let pods = names(self.problems().filter(lacks_sidecar))?;
        let finding = CheckFinding::new(
            CheckStatus::Failed,
            format!("The locked namespace {namespace} has lost its label `{INJECTION}`, so everybody can call {pods}"),
            format!(
                "Run `ursactl add {zone}/{namespace} --locked`, and add the label to your manifest. If the namespace has left the mesh on purpose, run \
                 `ursactl delete meshtls {} --mesh {}`",
                mark.display_name(),
                mark.mesh()
            ),
        );
        Some(finding.about(FindingSubject {
            namespace: namespace.clone(),
            ..FindingSubject::mesh(mark.mesh())
        }))
    }

    fn old_cas(&self) -> Option<CheckFinding> {
        let pods = names(self.problems().filter(|(.., problem)| *problem == Problem::OldCa))?;
        Some(CheckFinding::new(
            CheckStatus::Failed,
            format!("Sidecars trust an earlier CA of the zone control plane, so they cannot connect to it: {pods}"),
            "Restart their Pods. The control plane has a new CA if its namespace was deleted and installed again",
        ))
    }
}

/// Returns the finding about real `addresses` that lie in the ranges of virtual IPs, or `None` if there are none.
pub fn overlap(addresses: Vec<String>) -> Option<CheckFinding> {
    addresses.first()?;
    let message = format!(
        "Sidecars cannot reach real addresses in the ranges of virtual IPs: {}",
        listed(addresses.into_iter())
    );
    let advice = "Give the zone's setting `virtual_ips` ranges that your network does not use; in the chart, it is `controlPlane.config.virtual_ips`. \
        Then restart the Pods of the mesh. On machines, run `dataplane transparent-proxy install` with `--virtual-ips`";
    Some(CheckFinding::new(CheckStatus::Failed, message, advice).code(FindingCode::VirtualIps))
}

/// Lists Pods as `namespace/name`. Returns `None` if there are none.
fn names<'a>(pods: impl Iterator<Item = (&'a str, &'a str, Problem)>) -> Option<String> {
    Some(listed(pods.map(|(namespace, pod, _)| format!("{namespace}/{pod}")))).filter(|names| !names.is_empty())
}

/// Adds the checks to the host, and starts the tasks that collect their facts. The caller must pass the Pods to
/// [`Checks::note_pods`].
pub(super) fn start(client: &Client, access: &Access, config: &Config, zone: String, host: &ControlPlaneProcess) -> Checks {
    let checks = Checks(Arc::new(Mutex::new(Facts {
        own_namespace: config.namespace.clone(),
        virtual_ips: config.virtual_ips,
        ca_pem: host.tls.ca_pem().to_owned(),
        ..Facts::default()
    })));
    let namespaces = Watch::<PartialObjectMeta<Namespace>> {
        what: "Namespace".into(),
        api: Api::all(client.clone()),
        labels: Some(format!("{INJECTION} in (enabled,true,yes)")),
        name: None,
        access: access.clone(),
    };
    let noting = checks.clone();
    host.tasks.spawn("kubernetes-checks", TaskExitPolicy::Ignore, |cancel| async move {
        let (to, mut updates) = mpsc::channel(64);
        let notes = async {
            while let Some(update) = updates.recv().await {
                noting.note_namespaces(update);
            }
        };
        futures::future::join(namespaces.run(to, |update| update, cancel), notes).await;
    });
    let (probing, api) = (checks.clone(), Api::all(client.clone()));
    host.tasks.spawn("kubernetes-probe", TaskExitPolicy::Ignore, |cancel| async move {
        let mut ticks = heartbeat::every(PROBE, &cancel);
        while ticks.tick().await {
            cancel.run_until_cancelled(probing.probe(&api)).await;
        }
    });
    let (shown, store) = (checks.clone(), host.plane.store.clone());
    host.add_check("kubernetes", move || {
        let (mut findings, view) = (shown.findings(), store.view());
        let facts = shown.0.lock();
        findings.extend(view.list(Kind::MeshTLS).filter_map(|mark| facts.lost_lock(mark, &zone)));
        findings
    });
    let shown = checks.clone();
    host.add_check("protocols", move || shown.of_protocols());
    checks
}

#[cfg(test)]
mod tests;
