//! `ursactl uninstall`: takes the sidecars out of all Pods while the mesh still works, and then removes Ursa and its data from the clusters.
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use hyper::Method;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::{Value, json};
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::contexts::{ContextStore, SavedContext};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::{listed, suggest::UNLOCKED};

use super::apply::DryRun;
use super::install::trial;
use super::token::revoke_zone;
use crate::clusters::helm::{self, Release};
use crate::clusters::kubectl::{Cluster, MANAGED_BY, Object};
use crate::clusters::pods::{self, INJECTION, asks_for_sidecar, has_sidecar};
use crate::clusters::restarts::Restarts;
use crate::clusters::unlocked::{self, LEAVING, Scope, sets_mode};
use crate::clusters::waiting::{require, until};
use crate::clusters::workload::{KINDS, Workload};
use crate::clusters::zone::Zone;
use crate::clusters::{login, namespaces};
use crate::kinds::part;
use crate::resource::{display_name, label, meta};
use crate::terminal::{confirm, note, print_data, print_step, warn};
use crate::wait::duration;

#[derive(Args, Clone, Debug)]
pub struct UninstallArgs {
    /// The clusters, as zones or contexts of kubectl
    #[arg(value_name = "CLUSTER", required = true)]
    clusters: Vec<String>,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    /// Continue even if Pods keep their sidecars, or other zones lose their global control plane
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    dry_run: DryRun,
    /// Maximum time for each step
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    timeout: Duration,
    /// File that stores the contexts [default: ~/.config/ursa/config.yaml]
    #[arg(long, value_name = "FILE", env = "URSACTL_CONFIG", hide_env_values = true)]
    pub config: Option<PathBuf>,
}

/// The plan of `ursactl uninstall` for one cluster.
struct Removal {
    cluster: Cluster,
    /// The name of the cluster's zone. After an interruption it may be known although the release is gone.
    zone_name: Option<String>,
    zone: Option<Release>,
    /// A zone without a Helm release, such as one of Argo CD. Only its own tool can remove it.
    rendered: Option<Zone>,
    global: Option<Release>,
    /// The namespaces that ask for sidecars.
    labelled: Vec<Namespace>,
    restarts: Restarts,
}

/// An object of any kind.
#[derive(Deserialize)]
struct AnyObject {
    kind: String,
    metadata: ObjectMeta,
}

impl Object for AnyObject {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

/// Plans the restarts of a whole cluster. `timeout` is that of [`Restarts::plan`].
fn plan_restarts(cluster: &Cluster, labelled: &[Namespace], timeout: Option<Duration>) -> Result<Restarts> {
    let read_pods = || -> Result<Vec<Pod>> {
        let mut pods = pods::live(cluster, "")?;
        pods.retain(|pod| pod.label(MANAGED_BY) != trial::MANAGER);
        Ok(pods)
    };
    let mut with_sidecar = read_pods()?;
    with_sidecar.retain(has_sidecar);
    let mut workloads: Vec<Workload> = cluster.all_of("", &format!("{KINDS},cronjobs.batch"), "")?;
    workloads.retain(|one| match one {
        Workload::CronJob(_) => one
            .asks_for_sidecar()
            .unwrap_or_else(|| labelled.iter().any(|namespace| namespace.name() == one.namespace())),
        _ => with_sidecar.iter().any(|pod| one.owns(pod)),
    });
    Restarts::plan(cluster, workloads, read_pods, false, timeout)
}

impl Removal {
    fn plan(cluster: Cluster, current: &SavedContext, timeout: Option<Duration>) -> Result<Self> {
        let (zone, global) = (Release::find(&cluster, helm::ZONE)?, Release::find(&cluster, helm::GLOBAL)?);
        let rendered = if zone.is_none() { Zone::find(&cluster)? } else { None };
        let found = zone.as_ref().map(|zone| (zone.zone(), zone.is_beside_kuma()));
        let found = found.or(rendered.as_ref().map(|zone| (zone.name.as_str(), zone.is_beside_kuma)));
        let saved = current.clusters.iter().find(|(_, context)| **context == cluster.context);
        let zone_name = found.map(|(name, _)| name.to_owned()).or(saved.map(|(zone, _)| zone.clone()));
        let (mut labelled, mut restarts) = (Vec::new(), Restarts::default());
        // Beside Kuma, and without a zone of Ursa, sidecars and labels are Kuma's.
        if found.is_some_and(|(_, is_beside_kuma)| is_beside_kuma) {
            require_moved_back(&cluster)?;
        } else if found.is_some() {
            labelled = namespaces::all(&cluster)?;
            labelled.retain(|one| asks_for_sidecar(one) == Some(true));
            restarts = plan_restarts(&cluster, &labelled, timeout)?;
        }
        Ok(Self {
            cluster,
            zone_name,
            zone,
            rendered,
            global,
            labelled,
            restarts,
        })
    }

    /// Whether the sidecars in the cluster are Ursa's.
    fn has_own_sidecars(&self) -> bool {
        self.zone.as_ref().is_some_and(|zone| !zone.is_beside_kuma()) || self.rendered.as_ref().is_some_and(|zone| !zone.is_beside_kuma)
    }

    /// Prints the plan and its risks.
    fn show(&self) {
        let cluster = &self.cluster;
        note(&self.restarts.describe(cluster));
        self.restarts.risks(cluster).iter().for_each(|risk| warn(risk));
        for namespace in &self.labelled {
            if let Some(tool) = namespaces::label_keeper(namespace) {
                let place = format!("{}/{}", cluster.context, namespace.name());
                warn(&format!(
                    "{tool} puts the label {INJECTION} of {place} back: first remove it in Git, or suspend {tool}"
                ));
            }
        }
    }

    /// Says what the user must do with a zone that has no Helm release.
    fn step_by_hand(&self) -> Option<String> {
        let (zone, context) = (self.rendered.as_ref()?, &self.cluster.context);
        Some(format!(
            "zone {} in {context} has no Helm release: delete it with the tool that has applied it, such as its Application of Argo CD",
            zone.name
        ))
    }

    fn releases(&self) -> impl Iterator<Item = &Release> {
        self.zone.iter().chain(&self.global)
    }

    fn comments(&self) -> String {
        let context = &self.cluster.context;
        let unlabel = |one: &Namespace| {
            self.cluster
                .comment("", &["label", "namespace", one.name(), &format!("{INJECTION}-")])
        };
        let uninstall = |one: &Release| format!("# helm --kube-context {context} -n {} uninstall {}\n", one.namespace, one.name);
        let steps = self.labelled.iter().map(unlabel).chain([self.restarts.comments(&self.cluster)]);
        steps.chain(self.releases().map(uninstall)).collect::<String>()
            + &format!(
                "# Then Ursa's CRDs, Secrets and volumes in {context} are deleted, except the backups. A namespace that `install` has made goes too, unless it has backups.\n"
            )
    }

    /// Removes the releases, and what Helm leaves. The backups stay, and so does a namespace that has some, or that `install` has not created.
    fn remove(&self, timeout: Duration) -> Result<()> {
        let (cluster, context) = (&self.cluster, &self.cluster.context);
        trial::remove(cluster)?;
        self.releases().try_for_each(Release::uninstall)?;
        // Each line has the name of a CRD, and the namespace of its release.
        let columns = r"--output=custom-columns=:.metadata.name,:.metadata.annotations.meta\.helm\.sh/release-namespace";
        let crds = cluster.kubectl("", &["get", "crds", columns], "")?;
        for namespace in BTreeSet::from_iter(self.releases().map(|one| one.namespace.as_str()).chain([helm::NAMESPACE])) {
            let planes = "app.kubernetes.io/name in (ursa-zone,ursa-global)";
            let is_foreign = !cluster.all_of::<Workload>(namespace, KINDS, planes)?.is_empty();
            require(
                !is_foreign,
                format!("Helm has not installed the control plane in {context}: remove it with the tool that has"),
            )?;
            // A control plane that still runs would write its Secrets again.
            until(context, timeout, || {
                require(cluster.all::<Pod>(namespace, planes)?.is_empty(), "its control planes still run")
            })?;
            let own = crds.lines().filter_map(|line| line.split_once(' '));
            let own = own.filter(|(crd, owner)| (crd.ends_with(".kuma.io") || crd.ends_with(".move.ursa.io")) && owner.trim() == namespace);
            let mut objects = Vec::from_iter(own.map(|(crd, _)| format!("crd/{crd}")));
            let all: Vec<AnyObject> = cluster.all_of(namespace, "secrets,configmaps,persistentvolumeclaims,leases", "")?;
            let has_backups = all.iter().any(is_for_backups);
            let is_own = cluster
                .find::<Namespace>("", namespace)?
                .is_some_and(|one| one.label(MANAGED_BY) == "ursactl");
            if has_backups {
                let kept = all
                    .iter()
                    .filter(|one| is_for_backups(one))
                    .map(|one| format!("{}/{}", one.kind, one.name()));
                let objects = if is_own {
                    format!("namespace {namespace}")
                } else {
                    Vec::from_iter(kept).join(" ")
                };
                note(&format!(
                    "The backups and their key stay. To delete them: kubectl --context {context} -n {namespace} delete {objects}"
                ));
            }
            if is_own && !has_backups {
                objects.push(format!("namespace/{namespace}"));
            } else {
                objects.extend(
                    all.iter()
                        .filter(|one| is_data(one) && !is_for_backups(one))
                        .map(|one| format!("{}/{}", one.kind, one.name())),
                );
            }
            if objects.is_empty() {
                continue;
            }
            let objects = Vec::from_iter(objects.iter().map(String::as_str));
            cluster.delete(namespace, &objects)?;
            until(context, timeout, || {
                let left = cluster.kubectl(
                    namespace,
                    &[&["get", "--ignore-not-found", "--output=name"], &objects[..]].concat(),
                    "",
                )?;
                require(left.trim().is_empty(), format!("Kubernetes still deletes {}", listed(left.lines())))
            })?;
        }
        print_step(&format!("{context}: Ursa is removed\n"))
    }
}

/// Checks that no Pod depends on a zone that runs beside Kuma.
fn require_moved_back(cluster: &Cluster) -> Result<()> {
    let (labelled, pods) = (cluster.all::<Namespace>("", "ursa.io/moved=true")?, pods::live(cluster, "")?);
    let own = pods.iter().filter(|pod| !pod.annotation("ursa.io/zone").is_empty());
    let moved = BTreeSet::from_iter(labelled.iter().map(Object::name).chain(own.map(Object::namespace)));
    require(
        moved.is_empty(),
        format!(
            "first move these namespaces of {} back to Kuma, as docs/guides/migrate-a-cluster.md says: {}",
            cluster.context,
            listed(moved)
        ),
    )
}

/// Whether an object is the volume of the global control plane's backups, or the Secret with their key.
fn is_for_backups(object: &AnyObject) -> bool {
    match object.label("app.kubernetes.io/name") {
        "ursa-global-backup" => object.kind == "PersistentVolumeClaim",
        name => {
            name == helm::GLOBAL
                && object.kind == "Secret"
                && object.name() == format!("{}-global-backup", object.label("app.kubernetes.io/instance"))
        }
    }
}

/// Whether a control plane or `install` has made an object of Ursa's namespace.
fn is_data(object: &AnyObject) -> bool {
    let has_label = |key: &str| object.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(key));
    ["ursa-zone-authority", "ursa-zone-state", "ursa-zone-beside-kuma"].contains(&object.name())
        || (object.kind == "Lease" && object.name().ends_with("-zone-cp"))
        || ["kuma.io/origin", "ursa.io/last-valid"].into_iter().any(has_label)
        || object.label("app.kubernetes.io/name") == helm::GLOBAL
        || object.label(MANAGED_BY) == "ursactl"
}

/// Returns the policies that let calls pass while Pods lose their sidecars. Adds to `obstacles` what would break all the same.
fn prepare(context: &SavedContext, all: &[Removal], obstacles: &mut Vec<String>) -> Result<Vec<Value>> {
    require(
        !context.addresses.is_empty(),
        "the global control plane is not known: run `ursactl login CONTEXT`",
    )?;
    for one in all {
        one.zone.iter().try_for_each(|zone| login::require_member(zone, context))?;
        one.rendered
            .iter()
            .try_for_each(|zone| zone.require_member(&one.cluster, context))?;
    }
    let client = &mut BlockingClient::new(context)?;
    if all.iter().any(|one| one.global.is_some()) {
        let zones = client.list("/zones", usize::MAX)?;
        let others = zones
            .iter()
            .map(|zone| meta(zone).name)
            .filter(|zone| all.iter().all(|one| one.zone_name.as_deref() != Some(*zone)));
        obstacles
            .extend(others.map(|zone| format!("zone {zone} needs the global control plane: name its cluster too, or delete the zone")));
    }
    let (online, meshes, mut policies) = (unlocked::online_zones(client)?, client.list("/meshes", usize::MAX)?, Vec::new());
    for zone in all.iter().filter(|one| one.restarts.changes_pods()).flat_map(|one| &one.zone_name) {
        obstacles.extend((!online.contains(zone)).then(|| format!("zone {zone} is not connected: `ursactl check` says why")));
        let scope = Scope { zone, namespace: "" };
        for mesh in meshes.iter().map(|mesh| meta(mesh).name) {
            policies.push(scope.permissive(mesh, LEAVING));
            let stored = unlocked::list(client, mesh, "meshtlses")?;
            // A policy for the whole mesh loses against one for Dataplanes.
            let is_for_dataplanes = |one: &Value| one.pointer("/spec/targetRef/kind").is_some_and(|kind| kind == "Dataplane");
            let may_win = |one: &&Value| is_for_dataplanes(one) && scope.may_get(one) && sets_mode(one, "Strict");
            let strict = stored.iter().filter(may_win).map(display_name);
            obstacles.extend(strict.map(|name| format!("the MeshTLS {name} refuses Pods that have lost their sidecar: delete it")));
        }
    }
    Ok(policies)
}

impl UninstallArgs {
    pub fn run(&self) -> Result<()> {
        let current = ContextStore::read(self.config.as_deref())?.current().cloned().unwrap_or_default();
        let mut all: Vec<Removal> = Vec::new();
        for word in &self.clusters {
            let cluster = login::cluster(word, &current)?;
            require(all.iter().all(|other| other.cluster != cluster), format!("{word} is named twice"))?;
            all.push(Removal::plan(cluster, &current, (!self.dry_run.is_on()).then_some(self.timeout))?);
        }
        // The global control plane goes last.
        all.sort_by_key(|one| one.global.is_some());
        let homes = Vec::from_iter(all.iter().filter(|one| one.global.is_some()).map(|one| &one.cluster));
        let is_removed = |context: &SavedContext| {
            all.iter()
                .any(|one| context.forward.as_ref().is_some_and(|port| port.context == one.cluster.context))
        };
        let by_hand = Vec::from_iter(all.iter().filter_map(Removal::step_by_hand));
        let context = match homes.as_slice() {
            // The global control plane may have no Helm release either. This run removes neither.
            [] if !by_hand.is_empty() => Some(current.clone()),
            [] if is_removed(&current) || all.iter().all(|one| one.zone_name.is_none()) => None,
            [] => Some(current.clone()),
            [home] => match login::context_of(home) {
                // It has never started, so it has no zones.
                Err(error) if error.exit() == FailureExitCode::NotFound => None,
                context => Some(context?),
            },
            _ => {
                return Err(Error::usage(
                    "these clusters have several global control planes: uninstall one mesh at a time",
                ));
            }
        };
        let mut obstacles = Vec::new();
        let prepared = context.as_ref().map(|context| prepare(context, &all, &mut obstacles)).transpose();
        obstacles.extend(prepared.as_ref().err().map(ToString::to_string));
        let context = context.filter(|_| prepared.is_ok());
        let unchecked = prepared.as_ref().err().filter(|_| !self.force).cloned();
        let policies = prepared.ok().flatten().unwrap_or_default();
        all.iter().for_each(Removal::show);
        for Removal { cluster, restarts, .. } in &all {
            if context.is_none() && restarts.changes_pods() {
                obstacles.push(format!(
                    "without the global control plane, calls in {} fail while Pods restart",
                    cluster.context
                ));
            }
            let left = restarts.pods_by_hand();
            if !left.is_empty() {
                let pods = listed(&left);
                obstacles.push(format!(
                    "no restart takes the proxy out of {pods} in {}: repair their workloads, or remove these Pods first",
                    cluster.context
                ));
            }
        }
        obstacles.iter().for_each(|obstacle| warn(obstacle));
        for step in &by_hand {
            note(&format!("This run only takes the sidecars out. Afterwards, {step}."));
        }
        if self.dry_run.is_on() {
            print_data(&(unlocked::documents(&policies)? + &all.iter().map(Removal::comments).collect::<String>()))?;
            return unchecked.map_or(Ok(()), |error| Err(error.about("the plan is incomplete; --force accepts that")));
        }
        require(
            obstacles.is_empty() || self.force,
            "nothing was changed: follow the warnings, or accept them with --force",
        )?;
        if all.iter().any(|one| one.restarts.changes_pods()) {
            note("Without sidecars, these workloads lose encryption, permissions, and calls to and from other zones.");
        }
        let clusters = self.clusters.join(", ");
        let question = match by_hand.is_empty() {
            true => format!("Delete Ursa with its policies, keys and volumes from {clusters}? Its backups stay."),
            false => format!("Take the sidecars out of {clusters}?"),
        };
        require(self.yes || confirm(&question, "--yes")?, "nothing was changed")?;

        if let Some(context) = context.as_ref().filter(|_| !policies.is_empty()) {
            match unlocked::write(&mut BlockingClient::new(context)?, &policies, self.timeout) {
                Err(error) if self.force => warn(&error.to_string()),
                written => written?,
            }
        }
        for Removal {
            cluster,
            labelled,
            restarts,
            ..
        } in &all
        {
            for namespace in labelled {
                cluster.kubectl("", &["label", "namespace", namespace.name(), &format!("{INJECTION}-")], "")?;
            }
            restarts.run(cluster, self.timeout)?;
        }
        for one in all.iter().filter(|one| one.has_own_sidecars()) {
            one.restarts.wait_for_old_pods(&one.cluster, "", !self.force, self.timeout)?;
        }
        if !by_hand.is_empty() {
            // The next run no longer finds the names of these zones in their clusters.
            let mut login = current.clone();
            let zones = all
                .iter()
                .filter_map(|one| Some((one.rendered.as_ref()?.name.clone(), one.cluster.context.clone())));
            login.clusters.extend(zones);
            if !login.name.is_empty() {
                ContextStore::read(self.config.as_deref())?.put(login)?;
            }
            return Err(Error::failed(format!(
                "the sidecars are out, but {}. Then run this command again: it deletes Ursa's data, and revokes the zone's token",
                by_hand.join("; ")
            )));
        }
        all.iter().try_for_each(|one| one.remove(self.timeout))?;
        let mut saved = ContextStore::read(self.config.as_deref())?;
        if let Some(mut context) = context.filter(|_| homes.is_empty()) {
            for zone in all.iter().flat_map(|one| &one.zone_name) {
                self.forget(&context, zone)?;
                if context.clusters.remove(zone).is_some() {
                    saved.put(context.clone())?;
                }
            }
        }
        let logins = Vec::from_iter(
            saved
                .all()
                .filter(|context| is_removed(context))
                .map(|context| context.name.clone()),
        );
        logins.iter().try_for_each(|name| saved.remove(name))
    }

    /// Removes a zone from a global control plane that stays, so that the other zones no longer trust it, and it cannot join again.
    ///
    /// The global control plane's release stays as it is: Helm would give it this program's chart and images. So the zone's join Secret
    /// stays too, with the revoked token. Without that Secret, the release would issue a new token. `install` replaces it.
    fn forget(&self, context: &SavedContext, zone: &str) -> Result<()> {
        let client = &mut BlockingClient::new(context)?;
        let path = format!("/zones/{}", part(zone));
        until(&format!("the deletion of zone {zone}"), self.timeout, || {
            match client.call(Method::DELETE, &path, None) {
                Err(error) if error.exit() != FailureExitCode::NotFound => Err(error),
                _ => Ok(()),
            }
        })?;
        // The deletion comes first, because it fails if a zone of this name runs elsewhere.
        revoke_zone(client, zone).map_err(|error| error.about(format!("the tokens of zone {zone}")))?;
        for mesh in client.list("/meshes", usize::MAX)? {
            for collection in ["meshtlses", "meshtrafficpermissions"] {
                let stored = unlocked::list(client, meta(&mesh).name, collection)?;
                let opening = stored
                    .iter()
                    .filter(|one| Scope::of(one).zone == zone && (!label(one, UNLOCKED).is_empty() || unlocked::is_for_scrapes(one)));
                let delete = Vec::from_iter(opening.map(unlocked::reference));
                if !delete.is_empty() {
                    client.call(Method::POST, "/changesets", Some(&json!({"put": [], "delete": delete})))?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uninstall_keeps_only_the_backups_and_their_key() {
        let is_kept = |kind: &str, name: &str, of: &str| {
            let labels = json!({"app.kubernetes.io/name": of, "app.kubernetes.io/instance": "ursa"});
            is_for_backups(&serde_json::from_value(json!({"kind": kind, "metadata": {"name": name, "labels": labels}})).unwrap())
        };
        assert!(is_kept("PersistentVolumeClaim", "ursa-global-backup", "ursa-global-backup"));
        assert!(is_kept("Secret", "ursa-global-backup", helm::GLOBAL));
        assert!(!is_kept("PersistentVolumeClaim", "data-ursa-global-0", helm::GLOBAL));
        assert!(!is_kept("Secret", "ursa-global-key", helm::GLOBAL));
    }
}
