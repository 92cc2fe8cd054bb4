//! `ursactl add`: gives the Pods of namespaces their sidecars, after it has let all their callers in.
//!
//! Invariant: it opens only a namespace in which the mesh protects no Pod. It checks all namespaces before it changes one.
use std::time::Duration;

use clap::Args;
use hyper::Method;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::{listed, suggest::UNLOCKED};
use ursa_model::kind::mesh::{BY_NAME, OUTBOUND, PORT_PROTOCOLS};
use ursa_model::labels::MESH;

use super::apply::{DryRun, warnings};
use crate::access::MeshArgs;
use crate::clusters::kubectl::{Cluster, Object, unknown};
use crate::clusters::monitors::MonitoredScrapes;
use crate::clusters::pods::{self, INJECTION, asks_for_sidecar, has_sidecar};
use crate::clusters::protocols::Ports;
use crate::clusters::restarts::Restarts;
use crate::clusters::unlocked::{self, ADDING, RECORDING, Scope, sets_mode};
use crate::clusters::waiting::{advised, require};
use crate::clusters::workload::{KINDS, Workload};
use crate::clusters::zone::Zone;
use crate::clusters::{helm, login, namespaces};
use crate::kinds::part;
use crate::resource::{display_name, label};
use crate::terminal::{confirm, note, print_data, warn};
use crate::wait::duration;

#[derive(Args, Clone, Debug)]
pub struct AddNamespacesArgs {
    /// The namespaces, each with its zone or its context of kubectl
    #[arg(value_name = "CLUSTER/NAMESPACE", required = true)]
    namespaces: Vec<String>,
    /// Open nothing: calls fail unless the caller has a sidecar and a permission
    #[arg(long)]
    locked: bool,
    /// Do not ask, even if a StatefulSet restarts or calls may fail
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    dry_run: DryRun,
    /// Maximum time for each workload
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    pub place: MeshArgs,
}

/// The plan of `ursactl add` for one namespace.
struct Addition {
    cluster: Cluster,
    zone: String,
    namespace: String,
    restarts: Restarts,
    ports: Ports,
    /// Whether the policies that open the namespace must be written.
    opens: bool,
    /// The MeshTLS that pass the scrapes of monitors. Without them, `lock` would take Prometheus for a caller that needs the whole port.
    scrapes: Vec<Value>,
}

impl Addition {
    /// Returns the arguments of the kubectl command that gives the namespace its labels.
    fn label_command<'a>(&'a self, labels: &[&'a str]) -> Vec<&'a str> {
        [&["label", "--overwrite", "namespace", &self.namespace], labels].concat()
    }

    /// Returns the message about the ports that do not speak the protocols of their names. It only warns if that cannot be checked.
    fn wrong_protocols(&self, client: &mut BlockingClient, mesh: &str) -> Option<String> {
        let place = format!("{}/{}", self.zone, self.namespace);
        match self.ports.verify(client, mesh, &self.zone) {
            Ok(wrong) => wrong.map(|wrong| format!("in {place}, {wrong}")),
            Err(error) => {
                warn(&format!(
                    "cannot check that the ports in {place} speak the protocols of their names: {error}"
                ));
                None
            }
        }
    }
}

/// Decides whether to write the policies that open a namespace. `is_in_mesh` says that it has Pods with sidecars, or asks for them.
fn must_open(scope: Scope<'_>, policies: &[Value], is_in_mesh: bool, needs_restarts: bool) -> Result<bool> {
    let has_state = |state: &str| policies.iter().any(|one| Scope::of(one) == scope && label(one, UNLOCKED) == state);
    if has_state(ADDING) || has_state(RECORDING) {
        return Ok(needs_restarts || has_state(ADDING));
    }
    let protection = match policies.iter().find(|one| scope.may_get(one) && sets_mode(one, "Strict")) {
        _ if is_in_mesh && !needs_restarts => return Ok(false),
        _ if is_in_mesh => "the mesh protects Pods there already".to_owned(),
        Some(strict) => format!("the MeshTLS {} demands mutual TLS", display_name(strict)),
        None => return Ok(true),
    };
    Err(Error::failed(format!(
        "{protection}, and `add` does not loosen that. Allow the callers with `ursactl allow`, then use --locked"
    )))
}

impl AddNamespacesArgs {
    pub fn run(&self) -> Result<()> {
        let context = self.place.access.resolve()?;
        let (mut client, mesh) = self.place.open_with(&context)?;
        let stored = client.get(&format!("/meshes/{}", part(&mesh)))?;
        let (is_closed, reads_names) = (label(&stored, OUTBOUND) == "closed", label(&stored, PORT_PROTOCOLS) == BY_NAME);
        let tls = unlocked::list(&mut client, &mesh, "meshtlses")?;
        let mut all: Vec<Addition> = Vec::new();
        for word in &self.namespaces {
            let one = self
                .plan(word, &context, &mesh, &tls, reads_names)
                .map_err(|error| error.about(word))?;
            let is_new = all.iter().all(|other| other.zone != one.zone || other.namespace != one.namespace);
            require(is_new, format!("{word} is named twice"))?;
            all.push(one);
        }
        let callers = unlocked::id_prefixes(&unlocked::list(&mut client, &mesh, "meshtrusts")?, &mesh, None);
        let policies = |state: &str| -> Vec<Value> {
            let opened = all.iter().filter(|one| one.opens);
            let tls = opened.map(|one| {
                Scope {
                    zone: &one.zone,
                    namespace: &one.namespace,
                }
                .permissive(&mesh, state)
            });
            let scrapes = all.iter().flat_map(|one| one.scrapes.iter().cloned());
            tls.flat_map(|tls| [unlocked::permission_beside(&tls, &callers), tls])
                .chain(scrapes)
                .collect()
        };
        let mut risks: Vec<String> = Vec::new();
        for one in &all {
            note(&one.restarts.describe(&one.cluster));
            let mut own = one.restarts.risks(&one.cluster);
            own.retain(|risk| !risks.contains(risk));
            risks.extend(own);
            one.ports.staying_tcp().iter().for_each(|ports| note(ports));
            risks.extend(one.ports.risk().filter(|_| one.restarts.changes_pods()));
        }
        if all.iter().any(|one| one.restarts.changes_pods()) {
            let open = tls.iter().filter(|one| sets_mode(one, "Permissive")).map(display_name);
            risks.extend(
                open.map(|name| format!("with a sidecar, a Pod needs a permission for the services that the MeshTLS {name} opens")),
            );
            risks.extend(is_closed.then(|| format!("in the closed mesh {mesh}, a Pod can call only what it lists")));
        }
        risks.iter().for_each(|risk| warn(risk));
        let mut labels = vec![format!("{INJECTION}=enabled")];
        labels.extend((mesh != "default").then(|| format!("{MESH}={mesh}")));
        let labels = Vec::from_iter(labels.iter().map(String::as_str));
        if self.dry_run.is_on() {
            let mut out = unlocked::documents(&policies(RECORDING))?;
            for one in &all {
                out += &one.cluster.comment("", &one.label_command(&labels));
                out += &one.restarts.comments(&one.cluster);
            }
            return print_data(&out);
        }
        require(
            risks.is_empty() || self.yes || confirm("Calls may fail. Continue?", "--yes")?,
            "nothing was changed",
        )?;

        let opens = all.iter().any(|one| one.opens);
        if opens {
            unlocked::write(&mut client, &policies(ADDING), self.timeout)?;
        }
        let online = unlocked::online_zones(&mut client)?;
        for one in &all {
            let zone = &one.zone;
            require(
                online.contains(zone),
                format!("zone {zone} is not connected: `ursactl check` says why"),
            )?;
            one.cluster.kubectl("", &one.label_command(&labels), "")?;
            if let Err(error) = one.restarts.run(&one.cluster, self.timeout) {
                // A Pod may stay unready because its calls fail.
                one.wrong_protocols(&mut client, &mesh).iter().for_each(|wrong| warn(wrong));
                return Err(error);
            }
        }
        for one in &all {
            one.restarts.wait_for_old_pods(&one.cluster, &one.namespace, false, self.timeout)?;
            note(&format!("{}/{} is in the mesh.", one.zone, one.namespace));
            let left = one.restarts.pods_by_hand();
            if !left.is_empty() {
                warn(&format!(
                    "the mesh does not protect these Pods until you replace them: {}",
                    listed(&left)
                ));
            }
        }
        if opens {
            warnings(&client.call(Method::POST, "/changesets", Some(&json!(policies(RECORDING))))?.body);
        }
        let wrong = Vec::from_iter(all.iter().filter_map(|one| one.wrong_protocols(&mut client, &mesh)));
        require(wrong.is_empty(), wrong.join("\n"))
    }

    fn plan(&self, word: &str, context: &SavedContext, mesh: &str, tls: &[Value], reads_names: bool) -> Result<Addition> {
        let parts = word.rsplit_once('/');
        let (cluster, namespace) = parts.ok_or_else(|| Error::usage("write CLUSTER/NAMESPACE, such as east/shop"))?;
        let cluster = login::cluster(cluster, context)?;
        let zone = Zone::find(&cluster)?.ok_or_else(|| Error::failed("the cluster has no zone: `ursactl install` makes one"))?;
        zone.require_member(&cluster, context)?;
        require(
            !zone.is_beside_kuma,
            "the zone runs beside Kuma: move the namespace as docs/guides/migrate-a-cluster.md says",
        )?;
        require(
            helm::major_minor(&zone.version) >= (0, 6),
            "the zone is too old to see all callers: upgrade it",
        )?;
        let namespaces = namespaces::all(&cluster)?;
        let object = namespaces.iter().find(|one| one.name() == namespace);
        let object = object.ok_or_else(|| {
            unknown(
                "there is no namespace",
                namespace,
                &Vec::from_iter(namespaces.iter().map(Object::name)),
            )
        })?;
        require(
            namespace != "kube-system" && namespace != zone.namespace,
            "a system namespace cannot be in the mesh",
        )?;
        let is_labelled = asks_for_sidecar(object) == Some(true);
        let own_mesh = match object.label(MESH) {
            "" if is_labelled => "default",
            "" => mesh,
            named => named,
        };
        require(own_mesh == mesh, format!("the namespace is in another mesh: use --mesh {own_mesh}"))?;
        if let Some(tool) = namespaces::label_keeper(object).filter(|_| !is_labelled) {
            let message = format!(
                "{tool} would put the label {INJECTION}={} back: remove it in Git",
                object.label(INJECTION)
            );
            return Err(Error::failed(message));
        }

        let workloads: Vec<Workload> = cluster.all_of(namespace, &format!("{KINDS},cronjobs.batch"), "")?;
        let read_pods = || pods::live(&cluster, namespace);
        let has_own_sidecar = |pod: &Pod| has_sidecar(pod) && asks_for_sidecar(pod) != Some(false);
        let is_in_mesh =
            is_labelled || workloads.iter().any(|one| one.asks_for_sidecar() == Some(true)) || read_pods()?.iter().any(has_own_sidecar);
        let timeout = (!self.dry_run.is_on()).then_some(self.timeout);
        let restarts = Restarts::plan(&cluster, workloads, read_pods, true, timeout)?;
        let scope = Scope {
            zone: &zone.name,
            namespace,
        };
        let opens = !self.locked && must_open(scope, tls, is_in_mesh, !is_labelled || restarts.changes_pods())?;
        require(
            !(opens && zone.is_hidden),
            "a hidden zone must demand mutual TLS. Allow the callers with `ursactl allow`, then use --locked",
        )?;
        for workload in restarts.sound_workloads().filter(|one| one.asks_for_sidecar() != Some(false)) {
            let pod = cluster.admit(namespace, &workload.sample_pod(Some("enabled")));
            let pod = pod.map_err(|error| advised(error).about(format!("{} cannot get a sidecar", workload.title())))?;
            require(has_sidecar(&pod), "the zone gives Pods no sidecars: `ursactl check` says why")?;
        }
        let read_scrapes = || MonitoredScrapes::read(&cluster, &cluster.extensions()?, scope, mesh);
        let scrapes = (opens && helm::major_minor(&zone.version) >= (0, 8)).then(read_scrapes).transpose();
        let scrapes = scrapes.inspect_err(|error| warn(&format!("cannot read PodMonitors and ServiceMonitors: {error}")));
        Ok(Addition {
            scrapes: scrapes
                .into_iter()
                .flatten()
                .flat_map(|scrapes| scrapes.policies.into_values())
                .collect(),
            ports: Ports::read(&cluster, namespace, reads_names && helm::major_minor(&zone.version) >= (0, 7))?,
            cluster,
            zone: zone.name,
            namespace: namespace.to_owned(),
            restarts,
            opens,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHOP: Scope<'static> = Scope {
        zone: "east",
        namespace: "shop",
    };

    #[test]
    fn add_makes_a_namespace_permissive_only_if_nothing_protects_it() {
        assert_eq!(must_open(SHOP, &[], false, true), Ok(true));
        // It is locked, and one port is open. The same namespace of another zone is unlocked.
        let others = [
            SHOP.permissive("m", "outside"),
            Scope { zone: "west", ..SHOP }.permissive("m", RECORDING),
        ];
        assert_eq!(must_open(SHOP, &others, true, false), Ok(false));
        assert!(must_open(SHOP, &others, true, true).unwrap_err().to_string().contains("--locked"));
        let strict = |labels: Value| [json!({"name": "s", "labels": labels, "spec": {"rules": [{"default": {"mode": "Strict"}}]}})];
        assert!(must_open(SHOP, &strict(json!({})), false, true).is_err());
        assert_eq!(
            must_open(SHOP, &strict(json!({"k8s.kuma.io/namespace": "bank"})), false, true),
            Ok(true)
        );
    }

    #[test]
    fn repeated_add_finishes_an_interrupted_run_and_keeps_recording() {
        assert_eq!(must_open(SHOP, &[SHOP.permissive("m", ADDING)], true, false), Ok(true));
        assert_eq!(must_open(SHOP, &[SHOP.permissive("m", RECORDING)], true, false), Ok(false));
    }
}
