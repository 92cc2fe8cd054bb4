//! `ursactl upgrade clusters`: gives the Helm releases of a mesh the built-in charts, in the order of `docs/operate/upgrade.md`.
//!
//! Invariant: no zone changes until the global control plane runs this version with all its nodes, and the zone before it is connected.
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::contexts::{ContextStore, SavedContext};
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::listed;
use ursa_model::capabilities::UrsaRelease;

use super::{Mesh, UpgradeBlockers, notes_for, stored, target};
use crate::clusters::helm::{self, Release, VERSION};
use crate::clusters::kubectl::{Cluster, Object};
use crate::clusters::login;
use crate::clusters::waiting::{require, until};
use crate::clusters::workload::{KINDS, Workload};
use crate::commands::apply::DryRun;
use crate::commands::install::{describe, requirements, trial::Trial, values::Flags, wait_for_pods};
use crate::terminal::{confirm, note, print_data, print_step, safe, warn};
use crate::wait::duration;

/// The label that Flux gives to the objects of its HelmReleases. Source: `internal/postrender/origin_labels.go` in fluxcd/helm-controller.
const FLUX: &str = "helm.toolkit.fluxcd.io/name";

#[derive(Args, Clone, Debug)]
pub struct UpgradeClustersArgs {
    /// The clusters, as zones or contexts of kubectl; the zones are upgraded in this order [default: all that the login knows]
    #[arg(value_name = "CLUSTER")]
    clusters: Vec<String>,
    #[command(flatten)]
    values: Flags,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    dry_run: DryRun,
    /// Maximum time for each step
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    timeout: Duration,
    /// File that stores the contexts [default: ~/.config/ursa/config.yaml]
    #[arg(long, value_name = "FILE", env = "URSACTL_CONFIG", hide_env_values = true)]
    pub config: Option<PathBuf>,
}

/// The upgrade of one release.
struct Step {
    installed: Release,
    planned: Release,
}

impl Step {
    /// Whether Helm has to run.
    fn changes(&self) -> bool {
        let (old, new) = (&self.installed, &self.planned);
        old.status != "deployed" || old.version != new.version || old.values != new.values
    }

    /// Formats the step as lines of the plan.
    fn summary(&self) -> Result<String> {
        let (old, new) = (&self.installed, &self.planned);
        let change = match (old.version == new.version, old.status.as_str()) {
            (false, _) => format!("from {} to {VERSION}", old.version),
            (true, "deployed") if self.changes() => "new values".to_owned(),
            (true, "deployed") => format!("has {VERSION} already"),
            (true, _) => format!("continues its upgrade to {VERSION}"),
        };
        let mut out = format!("  {}: {change}\n", new.title());
        for ((_, before), (_, after)) in old.chart_values()?.images().zip(new.chart_values()?.images()) {
            let (before, after) = (before.reference(&old.version), after.reference(&new.version));
            out.extend((before != after).then(|| format!("    {before} -> {after}\n")));
        }
        Ok(out)
    }

    /// Runs Helm, and waits until the new Pods are ready and the old ones have ended.
    fn run(&self, timeout: Duration) -> Result<()> {
        let release = &self.planned;
        if self.changes() {
            print_step(&format!("upgrading {}\n", release.title()))?;
            release.install()?;
        }
        wait_for_pods(release, timeout)?;
        until(&release.cluster.context, timeout, || {
            let pods = release.cluster.all::<Pod>(&release.namespace, &release.selector())?;
            let old = listed(pods.iter().filter(|pod| pod.is_stopping()).map(Object::name));
            require(old.is_empty(), format!("old Pods still run: {old}"))
        })
    }
}

/// Finds the cluster's release of a chart. Fails if another tool manages that control plane, and would undo an upgrade.
fn find_release(cluster: &Cluster, chart: &'static str) -> Result<Option<Release>> {
    let context = &cluster.context;
    let workloads = cluster.all_of::<Workload>("", KINDS, &format!("app.kubernetes.io/name={chart}"))?;
    require(
        workloads.iter().all(|one| one.label(FLUX).is_empty()),
        format!("Flux manages {chart} in {context}: run `ursactl upgrade check`, and change the version in its HelmRelease"),
    )?;
    let release = Release::find_to_change(cluster, chart)?;
    require(
        release.is_some() || workloads.is_empty(),
        format!("Helm has not installed {chart} in {context}: run `ursactl upgrade check`, and upgrade it with the tool that has"),
    )?;
    Ok(release)
}

/// Fails if a control plane of the mesh is too old or too new to run beside this version.
fn require_versions(mesh: &Mesh) -> Result<()> {
    target::require_supported(mesh.title(), mesh.own)?;
    for (zone, (version, _)) in &mesh.zones {
        version.map_or(Ok(()), |version| target::require_supported(&format!("zone {zone}"), version))?;
    }
    Ok(())
}

/// Reads the mesh, and fails unless all nodes of the global control plane respond.
fn read_healthy(client: &mut BlockingClient) -> Result<Mesh> {
    let mesh = Mesh::read(client)?;
    require(mesh.is_global, "the login is for a zone: log in to the global control plane")?;
    let nodes = mesh.unhealthy_nodes();
    require(
        nodes.is_empty(),
        format!("node {nodes} of the global control plane does not respond: start or remove it"),
    )?;
    Ok(mesh)
}

/// Fails unless the global control plane runs this version, which the upgrade of a zone needs.
fn require_global_is_new(mesh: &Mesh, advice: &str) -> Result<()> {
    require(
        mesh.own == UrsaRelease::CURRENT,
        format!(
            "the global control plane runs {}, and must run {} before the zones: {advice}",
            mesh.own,
            UrsaRelease::CURRENT
        ),
    )
}

impl UpgradeClustersArgs {
    pub fn run(&self) -> Result<()> {
        let current = ContextStore::read(self.config.as_deref())?.current().cloned().unwrap_or_default();
        let releases = self.find(&current)?;
        let from = releases.iter().map(target::installed_version).collect::<Result<Vec<_>>>()?;
        let from = from.into_iter().fold(UrsaRelease::CURRENT, UrsaRelease::min);
        let global = releases.first().filter(|first| first.chart == helm::GLOBAL);
        let context = global.map_or(Ok(current), |global| login::context_of(&global.cluster))?;
        require(
            !context.addresses.is_empty(),
            "also name the cluster of the global control plane, or log in to it",
        )?;
        let zones = Vec::from_iter(releases.iter().filter(|one| one.chart == helm::ZONE));
        zones.iter().try_for_each(|zone| login::require_member(zone, &context))?;
        let names = Vec::from_iter(zones.iter().map(|zone| zone.zone().to_owned()));
        self.values.require_used(&releases, &names)?;
        let steps = releases.iter().map(|release| self.plan(release, &names));
        let (steps, refusals): (Vec<_>, Vec<_>) = steps.partition(Result::is_ok);
        requirements::all(refusals.into_iter().map(|refusal| refusal.map(drop)))?;
        let steps = Vec::from_iter(steps.into_iter().flatten());

        let mut client = BlockingClient::new(&context)?;
        let (mut left_out, mut checked) = (String::new(), Ok(()));
        let mut plan = match read_healthy(&mut client) {
            Ok(mesh) => {
                require_versions(&mesh)?;
                if global.is_none() {
                    require_global_is_new(&mesh, "name its cluster too, or upgrade its machines first")?;
                }
                // Values may still be corrected while all releases have this version.
                if from < UrsaRelease::CURRENT {
                    let blockers = UpgradeBlockers::find(&mut client, &mesh)?;
                    blockers.require_none().inspect_err(|_| note(blockers.report().trim()))?;
                }
                left_out = listed(mesh.zones.keys().filter(|zone| !names.contains(zone)));
                let notes = match from < UrsaRelease::CURRENT {
                    true => notes_for(&mut client, &mesh, from, false)? + "\n",
                    false => String::new(),
                };
                format!(
                    "{}\n{}{notes}",
                    mesh.versions(),
                    stored::StoredResourceValidation::run(&mut client)?.report(false)
                )
            }
            // An earlier run may have left the nodes restarting, or with values that only this run can correct.
            Err(error) if global.is_some_and(|global| global.version == VERSION) => {
                warn(&format!("no zone is upgraded until this is over: {error}"));
                checked = Err(error.about("the zones and the stored resources were not checked"));
                String::new()
            }
            Err(error) => return Err(error.about("the check has failed, and nothing was changed")),
        };
        plan += "Plan:\n";
        for step in &steps {
            plan += &step.summary()?;
            if step.changes() && step.planned.chart_values()?.crds.is_some_and(|crds| !crds.install) {
                plan += &format!("    crds.install is false: first apply the CRDs of {VERSION} yourself\n");
            }
        }
        plan.extend((!left_out.is_empty()).then(|| format!("  zones that are left out: {left_out}")));
        note(plan.trim_end());
        let changing = Vec::from_iter(steps.iter().filter(|step| step.changes()).map(|step| &step.planned));
        if self.dry_run.is_on() {
            print_data(
                &changing
                    .into_iter()
                    .map(|release| describe(release, ""))
                    .collect::<Result<String>>()?,
            )?;
            return checked;
        }
        if !changing.is_empty() {
            if global.is_some_and(|global| global.version != VERSION) {
                note("Make a backup first (docs/operate/backup.md), and do what the notes under \"Before\" say.");
            }
            require(self.yes || confirm("Upgrade?", "--yes")?, "nothing was changed")?;
            let trial = Trial::new(changing.clone(), self.timeout)?;
            requirements::all(changing.iter().map(|release| trial.test_images(release)))
                .map_err(|error| error.about("nothing was changed"))?;
        }
        let mesh = self.upgrade(&steps, &mut client)?;
        finish(&steps, &mesh, from)
    }

    /// Returns the releases in the order of the upgrade: the global control plane, if one of the clusters has it, and then the zones.
    fn find(&self, current: &SavedContext) -> Result<Vec<Release>> {
        requirements::of_helm()?;
        let mut clusters = self
            .clusters
            .iter()
            .map(|word| login::cluster(word, current))
            .collect::<Result<Vec<_>>>()?;
        if clusters.is_empty() {
            let known = current.forward.iter().map(|port| &port.context).chain(current.clusters.values());
            clusters = known.map(|context| Cluster::named(context)).collect::<Result<_>>()?;
        }
        if clusters.is_empty() {
            return Err(Error::usage("the login knows no cluster: name the contexts of kubectl"));
        }
        let (mut releases, mut ids) = (Vec::new(), BTreeSet::new());
        for cluster in &clusters {
            if !ids.insert(requirements::of_cluster(cluster)?) {
                continue;
            }
            let found = [find_release(cluster, helm::GLOBAL)?, find_release(cluster, helm::ZONE)?];
            require(
                found.iter().any(Option::is_some),
                format!(
                    "{} has no control plane of Ursa: name other clusters, or run `ursactl install`",
                    cluster.context
                ),
            )?;
            releases.extend(found.into_iter().flatten());
        }
        releases.sort_by_key(|release| release.chart != helm::GLOBAL);
        require(
            releases.iter().filter(|release| release.chart == helm::GLOBAL).count() <= 1,
            "these clusters have several global control planes: upgrade one mesh at a time",
        )?;
        Ok(releases)
    }

    /// Puts the new images and the user's flags over the values of a release. `zones` names the zones of this command.
    fn plan(&self, installed: &Release, zones: &[String]) -> Result<Step> {
        require(
            installed.status != "uninstalling",
            format!("Helm is removing {}: `ursactl uninstall` completes that", installed.title()),
        )?;
        let mut planned = installed.clone();
        let pinned = target::retarget(&mut planned)?;
        self.values.apply(&mut planned, zones)?;
        target::require_repinned(&planned, &pinned)?;
        Ok(Step {
            installed: installed.clone(),
            planned,
        })
    }

    /// Takes the steps, and returns the mesh after the last one. It also waits for steps that an earlier run has begun.
    fn upgrade(&self, steps: &[Step], client: &mut BlockingClient) -> Result<Mesh> {
        let mut mesh = None;
        for step in steps {
            step.run(self.timeout)?;
            let (title, zone) = (step.planned.title(), step.planned.zone());
            mesh = Some(until(&title, self.timeout, || {
                let mesh = read_healthy(client)?;
                require_versions(&mesh)?;
                require_global_is_new(&mesh, "check its value image.tag")?;
                match mesh.zones.get(zone) {
                    _ if step.planned.chart == helm::GLOBAL => Ok(mesh),
                    Some((Some(UrsaRelease::CURRENT), true)) => Ok(mesh),
                    Some((Some(other), true)) => Err(Error::failed(format!("it runs {other}: check its value image.tag"))),
                    _ => Err(Error::failed("it is not connected: `ursactl check` says why")),
                }
            })?);
            print_step(&safe(&format!("{title} runs {VERSION}\n")))?;
        }
        mesh.map_or_else(|| read_healthy(client), Ok)
    }
}

/// Names the zones that the command has left out, and the next steps.
fn finish(steps: &[Step], mesh: &Mesh, from: UrsaRelease) -> Result<()> {
    let zones = Vec::from_iter(steps.iter().map(|step| &step.planned).filter(|one| one.chart == helm::ZONE));
    let others = mesh.zones.iter().filter(|(name, _)| zones.iter().all(|zone| zone.zone() != *name));
    for (zone, (version, _)) in others {
        let runs = version.map_or("Kuma, or has never connected".to_owned(), |version| version.to_string());
        match *version == Some(UrsaRelease::CURRENT) {
            true => note(&format!("Zone {zone} was left out. It runs {runs}.")),
            false => warn(&format!(
                "zone {zone} was not upgraded, and runs {runs}: name its cluster, or run `ursactl vm upgrade` on its machines"
            )),
        }
    }
    if from < UrsaRelease::CURRENT {
        note(&format!(
            "Do what the notes under \"After\" say: `ursactl upgrade check --from {from}` shows them again."
        ));
    }
    let mut unable = Vec::new();
    for zone in zones {
        unable.extend((!zone.chart_values()?.restart_workloads.enabled).then_some(zone.cluster.context.as_str()));
    }
    note("Pods keep their sidecars until they are replaced. Next: ursactl upgrade proxies");
    if !unable.is_empty() {
        note(&format!(
            "To let that command restart workloads in waves, first run: ursactl upgrade clusters {} --set restartWorkloads.enabled=true",
            unable.join(" ")
        ));
    }
    Ok(())
}
