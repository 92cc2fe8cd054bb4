//! `ursactl install`: makes one mesh of Kubernetes clusters, with Helm and the built-in charts.
//!
//! It tests all clusters before it installs anything. It keeps the values of a release that exists, and never changes its version:
//! `ursactl upgrade clusters` does that.
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use hyper::Method;
use k8s_openapi::api::core::v1::{Pod, Secret};
use serde_json::{Value, json};
use ursa_api::tokens::TokenState;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::contexts::{ContextStore, SavedContext};
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::check::tokens;

use super::apply::DryRun;
use super::token::zone_tokens;
use crate::clusters::helm::{self, Release, values::set};
use crate::clusters::kubectl::Object;
use crate::clusters::waiting::{require, until};
use crate::clusters::workload::{KINDS, Workload};
use crate::clusters::{login, pods, secrets, unlocked};
use crate::resource::yaml;
use crate::terminal::{ask, note, print_data, print_step};
use crate::wait::duration;

pub(super) mod requirements;
pub(super) mod trial;
pub(super) mod values;
mod volume;

/// The name of the global control plane's release.
const RELEASE: &str = "ursa";

#[derive(Args, Clone, Debug)]
pub struct InstallArgs {
    /// Contexts of kubectl. The first gets the global control plane, unless another has it
    #[arg(value_name = "[ZONE=]CONTEXT", required = true)]
    clusters: Vec<String>,
    #[command(flatten)]
    values: values::Flags,
    #[command(flatten)]
    dry_run: DryRun,
    /// Maximum time for each step
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = duration)]
    timeout: Duration,
    /// File that stores the contexts [default: ~/.config/ursa/config.yaml]
    #[arg(long, value_name = "FILE", env = "URSACTL_CONFIG", hide_env_values = true)]
    pub config: Option<PathBuf>,
}

/// Returns the name of the zone for a context, such as `east` for `arn:aws:eks:REGION:ACCOUNT:cluster/east` or `gke_PROJECT_REGION_east`.
fn zone_name(context: &str) -> String {
    let own = context
        .rsplit(|c| c == '/' || c == '@' || (c == '_' && context.starts_with("gke_")))
        .next();
    own.unwrap_or_default()
        .to_ascii_lowercase()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-")
}

/// Whether a zone's name fits into the names of its release's objects, and differs from the other words of the command.
fn is_usable(zone: &str) -> bool {
    let is_label = ursa_model::name::is_dns1123_label(zone) && zone.starts_with(|c: char| c.is_ascii_lowercase());
    is_label && zone.len() <= 40 && ![RELEASE, "global", "zones"].contains(&zone)
}

fn identity() -> Value {
    let provider = json!({"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}});
    let spec = json!({"selector": {"dataplane": {"matchLabels": {}}}, "provider": provider});
    json!({"type": "MeshIdentity", "mesh": "default", "name": "identity", "spec": spec})
}

/// Waits until all Pods of a release are new and ready.
pub(super) fn wait_for_pods(release: &Release, timeout: Duration) -> Result<()> {
    let (cluster, selector) = (&release.cluster, release.selector());
    let owns_volumes = release.chart_values()?.storage.init_owner;
    until(&cluster.context, timeout, || {
        let all = cluster.all_of::<Workload>("", KINDS, &selector)?;
        for workload in all.iter().filter(|one| one.label("helm.sh/chart").starts_with(release.chart)) {
            // Kubernetes does not replace the Pods of a StatefulSet that wrong values keep from starting.
            if let Workload::StatefulSet(set) = workload
                && let Some(status) = set.status.as_ref().filter(|status| status.ready_replicas.unwrap_or(0) == 0)
                && let Some(revision) = &status.update_revision
            {
                let old = cluster.all::<Pod>(&release.namespace, &format!("{selector},controller-revision-hash!={revision}"))?;
                for pod in old.iter().filter(|pod| workload.owns(pod) && !pods::is_ready(pod)) {
                    cluster.delete(&release.namespace, &["pod", pod.name()])?;
                }
            }
            match workload.require_rolled_out(cluster) {
                // The Pod names this value when it cannot write its volume, and waiting does not help.
                Err(error) if error.to_string().contains("storage.initOwner") && !owns_volumes => {
                    let message = "the volumes belong to root: run the command again with --set storage.initOwner=true";
                    return Ok(Err(Error::failed(message).about(&cluster.context)));
                }
                result => result?,
            }
        }
        Ok(Ok(()))
    })?
}

/// A release with the values that it shall have.
struct Step {
    release: Release,
    /// Whether Helm has to run.
    changes: bool,
}

impl Step {
    fn apply(&self) -> Result<()> {
        let Release {
            cluster, chart, namespace, ..
        } = &self.release;
        if !self.changes {
            return Ok(());
        }
        print_step(&format!("{}: installing the chart {chart}\n", cluster.context))?;
        cluster.create_namespace(namespace, "ursactl")?;
        self.release.install()
    }
}

impl InstallArgs {
    pub fn run(&self) -> Result<()> {
        let current = ContextStore::read(self.config.as_deref())?.current().cloned().unwrap_or_default();
        let (global, zones) = self.find(&current)?;
        let names = Vec::from_iter(zones.iter().map(|zone| zone.zone().to_owned()));
        let was_beside_kuma = zones.iter().any(Release::is_beside_kuma);
        let global = self.plan(global, &names)?;
        let zones = zones.into_iter().map(|zone| self.plan(zone, &names)).collect::<Result<Vec<_>>>()?;
        // A mesh that comes from Kuma brings its own identity, or has none.
        let is_from_kuma = was_beside_kuma || zones.iter().any(|step| step.release.is_beside_kuma());
        let steps = || [&global].into_iter().chain(&zones);
        for zone in zones.iter().filter(|step| step.changes) {
            requirements::warn_of_old_kernels(&zone.release.cluster);
        }
        if self.dry_run.is_on() {
            return print_data(&describe_all(&global.release, steps().map(|step| &step.release), is_from_kuma)?);
        }
        let is_elsewhere = |context: &str| !global.release.exists() && context != global.release.cluster.context;
        if let Some(other) = current.forward.filter(|other| is_elsewhere(&other.context)) {
            note(&format!(
                "This makes a new mesh. To extend the mesh of {0} instead, name {0} too.",
                other.context
            ));
            require(ask("Continue?")? != Some(false), "nothing was changed")?;
        }
        let trial = trial::Trial::new(steps().map(|step| &step.release).collect(), self.timeout)?;
        requirements::all(steps().filter(|step| step.changes).map(|step| trial.test(&step.release)))?;

        global.apply()?;
        let global = &global.release;
        wait_for_pods(global, self.timeout)?;
        let (mut context, mut client) = until("the global control plane", self.timeout, || {
            let context = login::context_of(&global.cluster)?;
            let mut client = BlockingClient::new(&context)?;
            client.get("/meshes/default")?;
            Ok((context, client))
        })?;
        for Step { release, .. } in &zones {
            let (zone, cluster) = (release.zone(), &release.cluster.context);
            require(
                release.exists() || client.find(&format!("/zones/{zone}"))?.is_none(),
                format!(
                    "the mesh has a zone {zone} already: write NAME={cluster}, or run `ursactl delete zone {zone}` if that zone is gone"
                ),
            )?;
            if !release.exists() {
                replace_revoked_token(&mut client, global, zone)?;
            }
            context.clusters.insert(zone.to_owned(), cluster.clone());
        }
        let saved = login::save(context, self.config.as_deref())?;
        print_step(&format!(
            "{}: the global control plane runs; ursactl is logged in, with the context {saved}\n",
            global.cluster.context
        ))?;
        if !is_from_kuma && unlocked::list(&mut client, "default", "meshidentities")?.is_empty() {
            let is_unused = client.list("/meshes/default/meshservices", 1)?.is_empty();
            require(
                is_unused,
                "services run without a MeshIdentity, and one would cut off their callers: follow docs/guides/move-to-mutual-tls.md first",
            )?;
            client.call(Method::POST, "/changesets", Some(&json!([identity()])))?;
        }
        for step in &zones {
            until("the address of the global control plane", self.timeout, || {
                copy_join_secret(global, &step.release)
            })?;
            step.apply()?;
        }
        for Step { release, .. } in &zones {
            let (zone, cluster) = (release.zone(), &release.cluster);
            until(&format!("zone {zone}"), self.timeout, || {
                let address = copy_join_secret(global, release)?;
                if unlocked::online_zones(&mut client)?.contains(zone) {
                    return Ok(());
                }
                let plane = Workload::find(cluster, &release.namespace, &format!("deployment/{}-zone-cp", release.name))?;
                let problem = plane.and_then(|plane| plane.require_rolled_out(cluster).err());
                let pods = problem.map(|error| format!(" ({error})")).unwrap_or_default();
                Err(Error::failed(format!(
                    "it has not connected{pods}. It must reach {address}; --set kds.address=HOST:PORT names another address"
                )))
            })?;
            wait_for_pods(release, self.timeout)?;
            print_step(&format!("{}: zone {zone} is connected\n", cluster.context))?;
        }
        if is_from_kuma {
            note("Ursa runs. Continue with docs/guides/migrate-a-cluster.md");
            return Ok(());
        }
        trial.call(&mut client)?;
        let namespaces = Vec::from_iter(names.iter().map(|zone| format!("{zone}/NAMESPACE")));
        note(&format!("The mesh works. Next: ursactl add {}", namespaces.join(" ")));
        Ok(())
    }

    /// Returns the releases of the global control plane and of the zones. It plans those that do not exist.
    fn find(&self, current: &SavedContext) -> Result<(Release, Vec<Release>)> {
        requirements::of_helm()?;
        let (mut globals, mut zones, mut ids) = (Vec::new(), Vec::<Release>::new(), BTreeMap::new());
        for word in &self.clusters {
            let (chosen, context) = word
                .split_once('=')
                .map_or((None, word.as_str()), |(zone, context)| (Some(zone), context));
            let cluster = login::cluster(context, current)?;
            if let Some(other) = ids.insert(requirements::of_cluster(&cluster)?, word) {
                return Err(Error::usage(format!("{other} and {word} are the same cluster: name it once")));
            }
            globals.extend(Release::find_to_change(&cluster, helm::GLOBAL)?);
            let zone = chosen.map_or_else(|| zone_name(context), str::to_owned);
            let planned = || Release::planned(&cluster, helm::ZONE, &zone, json!({"controlPlane": {"zone": zone}}));
            let release = Release::find_to_change(&cluster, helm::ZONE)?.unwrap_or_else(planned);
            let zone = release.zone();
            require(
                chosen.is_none_or(|chosen| chosen == zone),
                format!("{context} is the zone {zone}, and a zone keeps its name"),
            )?;
            if !(release.exists() || is_usable(zone)) || zones.iter().any(|other| other.zone() == zone) {
                let rule = "a name of its own, of up to 40 lower-case letters, digits and hyphens";
                return Err(Error::usage(format!(
                    "this zone cannot be called {zone:?}: write NAME={context}, with {rule}"
                )));
            }
            zones.push(release);
        }
        require(
            globals.len() <= 1,
            "these clusters have several global control planes, and a mesh has one: name the clusters of one mesh",
        )?;
        let planned = || {
            zones
                .first()
                .map(|first| Release::planned(&first.cluster, helm::GLOBAL, RELEASE, json!({})))
        };
        let global = globals
            .pop()
            .or_else(planned)
            .ok_or_else(|| Error::usage("name a context of kubectl"))?;
        for zone in &mut zones {
            if zone.exists() {
                require(
                    global.exists(),
                    format!(
                        "{} is a zone already: also name the cluster of its global control plane",
                        zone.cluster.context
                    ),
                )?;
                login::require_member(zone, &login::context_of(&global.cluster)?)?;
            } else {
                let secret = format!("{}-join-{}", global.name, zone.zone());
                set(&mut zone.values, "join.existingSecret", secret);
            }
        }
        Ok((global, zones))
    }

    /// Puts the user's values over those of a release. `zones` names the zones of this command.
    fn plan(&self, mut release: Release, zones: &[String]) -> Result<Step> {
        let before = release.clone();
        self.values.apply(&mut release, zones)?;
        if release.chart == helm::GLOBAL {
            let values = release.chart_values()?;
            let mut all = [&before.chart_values()?.zones[..], &values.zones[..], zones].concat();
            let mut known = BTreeSet::new();
            all.retain(|zone| known.insert(zone.clone()));
            // A mesh of one cluster needs no load balancer.
            let inside = format!("{}-global-kds.{}.svc:5685", release.name, release.namespace);
            if all.len() == 1 && values.kds.address.is_empty() && !release.exists() {
                set(&mut release.values, "kds.address", inside);
            } else if all.len() > 1 && values.kds.address == inside {
                set(&mut release.values, "kds.address", "");
            }
            set(&mut release.values, "zones", all);
        }
        Ok(Step {
            changes: release.status != "deployed" || release.values != before.values,
            release,
        })
    }
}

/// Deletes the Secret of an earlier zone of this name if its token is revoked. The global control plane then makes a new one.
fn replace_revoked_token(client: &mut BlockingClient, global: &Release, zone: &str) -> Result<()> {
    let name = format!("{}-join-{zone}", global.name);
    if let Some(token) = tokens::describe(&secrets::read(&global.cluster, &global.namespace, &name, "token")?)
        && zone_tokens(client, zone, TokenState::Revoked)?.contains(&token.id)
    {
        global.cluster.delete(&global.namespace, &["secret", &name])?;
    }
    Ok(())
}

/// Gives a zone the Secret with which it joins, and returns the address in it.
fn copy_join_secret(global: &Release, zone: &Release) -> Result<String> {
    let name = format!("{}-join-{}", global.name, zone.zone());
    let secret = global.cluster.find::<Secret>(&global.namespace, &name)?;
    let secret = secret.ok_or_else(|| Error::failed("its load balancer has none. --set kds.address=HOST:PORT names another"))?;
    let copy = zone.cluster.find::<Secret>(&zone.namespace, &name)?.unwrap_or_default();
    if copy.data != secret.data {
        zone.cluster.create_namespace(&zone.namespace, "ursactl")?;
        secrets::copy(&secret, &zone.cluster, &zone.namespace)?;
        // A zone reads the address only when it starts.
        if zone.status == "deployed" && secrets::entry(&copy, "address") != secrets::entry(&secret, "address") {
            zone.cluster.kubectl(
                &zone.namespace,
                &["rollout", "restart", &format!("deployment/{}-zone-cp", zone.name)],
                "",
            )?;
        }
    }
    Ok(secrets::entry(&secret, "address"))
}

/// Formats the values of a release as a YAML document, below the command that applies it. `comments` precede that command.
pub(super) fn describe(release: &Release, comments: &str) -> Result<String> {
    let Release { name, chart, .. } = release;
    let flags = format!(
        "--kube-context {} -n {} --create-namespace",
        release.cluster.context, release.namespace
    );
    let values = yaml(&release.values)?;
    Ok(format!(
        "---\n{comments}# helm upgrade --install {name} deploy/charts/{chart} {flags} -f FILE\n{values}"
    ))
}

/// Formats the values of each release and the MeshIdentity as YAML documents, each below the commands that apply it.
fn describe_all<'a>(global: &Release, releases: impl Iterator<Item = &'a Release>, is_from_kuma: bool) -> Result<String> {
    let mut out = String::new();
    for release in releases {
        let (secret, from, to) = (
            release.chart_values()?.join.existing_secret,
            &global.cluster.context,
            &release.cluster.context,
        );
        let copy = (!secret.is_empty() && from != to).then(|| format!("# Copy the Secret {secret} from {from} to {to}.\n"));
        out += &describe(release, &copy.unwrap_or_default())?;
    }
    if is_from_kuma {
        return Ok(out);
    }
    Ok(out + "---\n# Unless the mesh has a MeshIdentity: ursactl apply -f FILE\n" + &yaml(&identity())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_is_named_after_its_cluster() {
        for context in [
            "us-1",
            "US_1",
            "arn:aws:eks:us-east-1:7:cluster/us-1",
            "gke_shop_us-east1_us-1",
            "admin@us.1",
        ] {
            assert_eq!(zone_name(context), "us-1", "{context}");
        }
        assert!(is_usable("us-1") && !["", "1st", "a-", "ursa", "global"].into_iter().any(is_usable));
    }
}
