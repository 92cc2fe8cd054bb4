//! Restarts the workloads of a cluster, so that their Pods get or lose their sidecars. Each follows its own strategy of rolling updates.
//!
//! A broken workload gets no rolling update: that would never end, and would keep its old Pods. Its unready Pods are deleted instead.
//! Invariant: no ready Pod is deleted.
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use time::OffsetDateTime;
use ursa_ctl_client::error::{Error, Result};

use super::kubectl::{Cluster, Object};
use super::pods::{self, INJECTION, asks_for_sidecar, has_sidecar, is_ready};
use super::waiting::{repeat, require, until};
use super::workload::{Health, Workload};
use crate::terminal::{note, print_step};

const CALLER_ADDRESS_RISK: &str = "with a sidecar, a Pod sees every caller at 243.255.255.254. That breaks a database whose members take their peers' \
    addresses from the connection, such as Redis Cluster: first follow docs/guides/run-a-database-across-zones.md#redis-cluster";

/// The fault of a workload that was broken before the command.
#[derive(Clone, Debug)]
struct Fault {
    reason: String,
    /// Whether the API server would accept a new Pod.
    can_create_pods: bool,
}

/// The action that gives one workload its sidecars, or takes them away.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    Restart,
    /// Delete the old Pods, none of which is ready, and do not wait for the new ones.
    DeleteUnready,
    /// Nothing: each run of a CronJob has new Pods.
    NextRun,
    Skip(&'static str),
}

struct Step {
    workload: Workload,
    action: Action,
    fault: Option<Fault>,
    /// Whether its new Pods with sidecars are unready while an old Pod is ready.
    fails_with_sidecar: bool,
}

/// The plan that gives Pods their sidecars, or takes them away.
#[derive(Default)]
pub(crate) struct Restarts {
    with_sidecar: bool,
    steps: Vec<Step>,
    /// The Pods that must change too, but that no step replaces.
    other_pods: Vec<Pod>,
}

fn must_change(pod: &Pod, with_sidecar: bool) -> bool {
    has_sidecar(pod) != with_sidecar && !(with_sidecar && asks_for_sidecar(pod) == Some(false))
}

fn now() -> i64 {
    OffsetDateTime::now_utc().unix_timestamp()
}

/// Waits until a workload that starts is ready or broken. One that is neither after `timeout` counts as broken.
fn becomes_ready(cluster: &Cluster, workload: &Workload, timeout: Duration) -> Result<bool> {
    let (namespace, title) = (workload.namespace(), workload.title());
    let place = format!("{}/{namespace}", cluster.context);
    note(&format!(
        "{place}: {title} is starting or rolling out; waiting to see whether it becomes ready"
    ));
    let read = || -> Result<_> { Ok((Workload::find(cluster, namespace, &title)?, pods::live(cluster, namespace)?)) };
    // The advice of `until` is about Ursa's own Pods.
    let settled = repeat(&place, timeout, || match read()? {
        (None, _) => Ok(true),
        (Some(current), pods) => match current.health(&pods, now()) {
            Health::Starting => Err(Error::failed(current.progress(cluster, &pods))),
            health => Ok(health == Health::Ready),
        },
    });
    // A cluster that does not respond says nothing about the workload.
    settled.or_else(|_| read().map(|_| false))
}

/// Names what to delete so that a workload's unready Pods change. An old ReplicaSet whose own label asks for sidecars would create such
/// Pods again, so it goes as a whole.
fn unready_objects(workload: &Workload, pods: &[Pod], with_sidecar: bool) -> BTreeSet<String> {
    let old = Vec::from_iter(pods.iter().filter(|pod| workload.owns(pod) && must_change(pod, with_sidecar)));
    let may_delete_sets = !with_sidecar && !old.iter().any(|pod| is_ready(pod));
    let object = |pod: &Pod| match pod.metadata.owner_references.iter().flatten().find(|one| one.kind == "ReplicaSet") {
        Some(set) if may_delete_sets && asks_for_sidecar(pod) == Some(true) => format!("replicasets.apps/{}", set.name),
        _ => format!("pod/{}", pod.name()),
    };
    old.into_iter().filter(|pod| !is_ready(pod)).map(object).collect()
}

impl Step {
    fn new(workload: Workload, fault: Option<Fault>, pods: &[Pod], with_sidecar: bool) -> Self {
        let own = Vec::from_iter(pods.iter().filter(|pod| workload.owns(pod) && !pod.is_stopping()));
        let (old, new): (Vec<&Pod>, Vec<&Pod>) = own.iter().partition(|pod| must_change(pod, with_sidecar));
        let has_ready_old_pod = old.iter().any(|pod| is_ready(pod));
        let action = match (workload.restart_obstacle(), &fault) {
            _ if old.is_empty() && with_sidecar && workload.asks_for_sidecar() == Some(false) => Action::Skip("its label refuses sidecars"),
            _ if matches!(workload, Workload::CronJob(_)) => Action::NextRun,
            _ if own.is_empty() => Action::Skip("it has no Pods"),
            _ if old.is_empty() => Action::Skip("its Pods need no change"),
            (Some(obstacle), _) => Action::Skip(obstacle),
            (None, None) => Action::Restart,
            _ if has_ready_old_pod => Action::Skip("a restart could lose its ready Pods"),
            (None, Some(fault)) if !fault.can_create_pods => Action::Skip("the cluster refuses its new Pods"),
            _ if workload.starts_in_order() && own.iter().filter(|pod| !is_ready(pod)).count() > 1 => {
                Action::Skip("only the first of its unready Pods would come back")
            }
            _ => Action::DeleteUnready,
        };
        let new_pods_fail = with_sidecar && fault.is_some() && new.iter().any(|pod| !is_ready(pod));
        Self {
            fails_with_sidecar: new_pods_fail && has_ready_old_pod,
            workload,
            action,
            fault,
        }
    }

    fn changes_pods(&self) -> bool {
        matches!(self.action, Action::Restart | Action::DeleteUnready)
    }

    /// Returns the arguments of the kubectl command that changes the Pod template, if one is needed. A template that asks for a sidecar
    /// may have to lose that label.
    fn command(&self, with_sidecar: bool) -> Option<[String; 3]> {
        let title = self.workload.title();
        if self.changes_pods() && !with_sidecar && self.workload.asks_for_sidecar() == Some(true) {
            let patch = json!({"spec": {"template": {"metadata": {"labels": {INJECTION: null}}}}});
            return Some(["patch".to_owned(), title, format!("--patch={patch}")]);
        }
        (self.action == Action::Restart).then(|| ["rollout".to_owned(), "restart".to_owned(), title])
    }

    fn describe(&self, with_sidecar: bool) -> String {
        let action = match self.action {
            Action::Restart => "restart".to_owned(),
            Action::DeleteUnready => "replace its unready Pods, and do not wait".to_owned(),
            Action::NextRun if with_sidecar => "gets a sidecar at its next run".to_owned(),
            Action::NextRun => "has no sidecar from its next run on".to_owned(),
            Action::Skip(why) => format!("skip: {why}"),
        };
        match &self.fault {
            Some(fault) => format!("broken already; {action}\n    {}", fault.reason),
            None => action,
        }
    }
}

impl Restarts {
    /// Plans the steps for `workloads`. It first waits up to `timeout` for each that starts and must change; with `None`, it plans to
    /// restart those. `read_pods` lists the Pods that the command is about.
    pub(crate) fn plan(
        cluster: &Cluster,
        workloads: Vec<Workload>,
        read_pods: impl Fn() -> Result<Vec<Pod>>,
        with_sidecar: bool,
        timeout: Option<Duration>,
    ) -> Result<Self> {
        let (mut pods, mut planned) = (read_pods()?, Vec::new());
        for mut workload in workloads {
            let is_changed = pods.iter().any(|pod| workload.owns(pod) && must_change(pod, with_sidecar));
            let is_broken = match (workload.health(&pods, now()), timeout) {
                // Such a workload may never count as rolled out.
                _ if workload.restart_obstacle().is_some() => false,
                (Health::Starting, Some(timeout)) if is_changed => {
                    let is_broken = !becomes_ready(cluster, &workload, timeout)?;
                    workload = Workload::find(cluster, workload.namespace(), &workload.title())?.unwrap_or(workload);
                    pods = read_pods()?;
                    is_broken
                }
                (health, _) => health == Health::Broken,
            };
            let fault = is_broken.then(|| {
                let sample = workload.sample_pod(Some(if with_sidecar { "enabled" } else { "disabled" }));
                Fault {
                    reason: workload.progress(cluster, &pods),
                    can_create_pods: cluster.admit::<Pod>(workload.namespace(), &sample).is_ok(),
                }
            });
            planned.push((workload, fault));
        }
        Ok(Self::new(planned, pods, with_sidecar))
    }

    fn new(workloads: Vec<(Workload, Option<Fault>)>, mut pods: Vec<Pod>, with_sidecar: bool) -> Self {
        let step = |(workload, fault)| Step::new(workload, fault, &pods, with_sidecar);
        let mut steps = Vec::from_iter(workloads.into_iter().map(step));
        // The rolling updates come first, because they show whether the sidecars work.
        steps.sort_by_key(|step| step.action != Action::Restart);
        let is_replaced = |pod: &Pod| steps.iter().any(|step| step.changes_pods() && step.workload.owns(pod));
        pods.retain(|pod| must_change(pod, with_sidecar) && !pod.is_stopping() && !is_replaced(pod));
        Self {
            with_sidecar,
            steps,
            other_pods: pods,
        }
    }

    /// Whether the plan replaces any Pod.
    pub(crate) fn changes_pods(&self) -> bool {
        self.steps.iter().any(Step::changes_pods)
    }

    /// Lists the workloads that were not broken before the command.
    pub(crate) fn sound_workloads(&self) -> impl Iterator<Item = &Workload> {
        self.steps.iter().filter(|step| step.fault.is_none()).map(|step| &step.workload)
    }

    /// Lists the Pods that must change, but that no step replaces and that do not end by themselves, as `NAMESPACE/NAME`.
    pub(crate) fn pods_by_hand(&self) -> Vec<String> {
        let lasting = self.other_pods.iter().filter(|pod| !pod.has_owner("Job"));
        lasting.map(|pod| format!("{}/{}", pod.namespace(), pod.name())).collect()
    }

    /// Formats the plan, with one paragraph for each namespace.
    pub(crate) fn describe(&self, cluster: &Cluster) -> String {
        let mut namespaces: BTreeMap<&str, Vec<(String, String)>> = BTreeMap::new();
        for step in &self.steps {
            let row = (step.workload.title(), step.describe(self.with_sidecar));
            namespaces.entry(step.workload.namespace()).or_default().push(row);
        }
        for pod in &self.other_pods {
            let action = match (pod.has_owner("Job"), self.with_sidecar) {
                (true, true) => "ends with its Job, without a sidecar",
                (true, false) => "wait until its Job ends",
                (false, _) => "replace it by hand",
            };
            let row = (format!("pod/{}", pod.name()), action.to_owned());
            namespaces.entry(pod.namespace()).or_default().push(row);
        }
        let mut lines = Vec::new();
        for (namespace, rows) in namespaces {
            lines.push(format!("Plan for {}/{namespace}:", cluster.context));
            let width = rows.iter().map(|(title, _)| title.len()).max().unwrap_or(0);
            lines.extend(rows.iter().map(|(title, action)| format!("  {title:width$}  {action}")));
        }
        match lines.is_empty() {
            true => format!("Plan for {}: no Pod changes.", cluster.context),
            false => lines.join("\n"),
        }
    }

    /// Returns a sentence for each way in which the plan can lose calls or data.
    pub(crate) fn risks(&self, cluster: &Cluster) -> Vec<String> {
        let is_stateful = |step: &Step| step.changes_pods() && matches!(step.workload, Workload::StatefulSet(_));
        let risk = |step: &Step| {
            let risk = if step.fails_with_sidecar {
                "has ready Pods without a sidecar, and unready Pods with one: the sidecar may be the cause"
            } else if step.action == Action::Restart && step.workload.has_downtime() {
                "is down while it restarts"
            } else if is_stateful(step) {
                "restarts: calls to each member fail while that member is down"
            } else {
                return None;
            };
            Some(format!(
                "{} in {}/{} {risk}",
                step.workload.title(),
                cluster.context,
                step.workload.namespace()
            ))
        };
        let of_addresses = (self.with_sidecar && self.steps.iter().any(is_stateful)).then(|| CALLER_ADDRESS_RISK.to_owned());
        self.steps.iter().filter_map(risk).chain(of_addresses).collect()
    }

    /// Returns the commands of [`Self::run`] as comments.
    pub(crate) fn comments(&self, cluster: &Cluster) -> String {
        let mut comments = String::new();
        for step in &self.steps {
            let (namespace, title) = (step.workload.namespace(), step.workload.title());
            if let Some(command) = step.command(self.with_sidecar) {
                comments += &cluster.comment(namespace, &command.each_ref().map(String::as_str));
            }
            if step.action == Action::DeleteUnready {
                comments += &format!(
                    "# Then the unready Pods of {title} in {}/{namespace} are deleted.\n",
                    cluster.context
                );
            }
        }
        comments
    }

    /// Restarts one workload after the other, and stops at the first that does not become ready. Set the namespaces' labels first.
    pub(crate) fn run(&self, cluster: &Cluster, timeout: Duration) -> Result<()> {
        for step in self.steps.iter().filter(|step| step.changes_pods()) {
            let workload = &step.workload;
            let (namespace, title) = (workload.namespace(), workload.title());
            let place = format!("{}/{namespace}", cluster.context);
            // The API server learns of a namespace's label with a delay. The rollout reports a refusal, such as that of a full quota.
            until(&format!("the label of {place}"), timeout, || {
                let pod = cluster.admit(namespace, &workload.sample_pod(None));
                require(
                    !pod.is_ok_and(|pod| has_sidecar(&pod) != self.with_sidecar),
                    "new Pods do not follow it",
                )
            })?;
            if let Some(command) = step.command(self.with_sidecar) {
                cluster.kubectl(namespace, &command.each_ref().map(String::as_str), "")?;
            }
            let with = if self.with_sidecar { "with" } else { "without" };
            if step.action == Action::DeleteUnready {
                let unready = unready_objects(workload, &pods::live(cluster, namespace)?, self.with_sidecar);
                if !unready.is_empty() {
                    cluster.delete(namespace, &Vec::from_iter(unready.iter().map(String::as_str)))?;
                }
                print_step(&format!(
                    "{place}: {title} was broken already; its new Pods start {with} sidecars\n"
                ))?;
                continue;
            }
            until(&place, timeout, || {
                Workload::find(cluster, namespace, &title)?.map_or(Ok(()), |current| current.require_rolled_out(cluster))
            })?;
            print_step(&format!("{place}: {title} runs {with} sidecars\n"))?;
        }
        Ok(())
    }

    /// Waits until the restarted Pods of a namespace have ended. With `jobs`, it also waits for the Jobs that must change.
    pub(crate) fn wait_for_old_pods(&self, cluster: &Cluster, namespace: &str, jobs: bool, timeout: Duration) -> Result<()> {
        let is_restarted = |pod: &Pod| {
            self.steps
                .iter()
                .any(|step| step.action == Action::Restart && step.workload.owns(pod))
        };
        let is_old = |pod: &&Pod| must_change(pod, self.with_sidecar) && (is_restarted(pod) || (jobs && pod.has_owner("Job")));
        until(&cluster.context, timeout, || {
            match pods::live(cluster, namespace)?.iter().find(is_old) {
                Some(pod) => Err(Error::failed(format!("the old Pod {}/{} still runs", pod.namespace(), pod.name()))),
                None => Ok(()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn workload(kind: &str, name: &str, spec: &Value) -> Workload {
        serde_json::from_value(json!({"kind": kind, "metadata": {"name": name, "namespace": "shop"}, "spec": spec})).unwrap()
    }

    /// Builds a Pod of the Deployment, StatefulSet or Job `of`, with some of the traits `ready`, `sidecar`, `exempt`, `asks` and `job`.
    fn pod(of: &str, traits: &str) -> Pod {
        let choose = |name: &str, yes: &'static str, no: &'static str| if traits.contains(name) { yes } else { no };
        let owners = json!([{"kind": "ReplicaSet", "name": format!("{of}-7")}, {"kind": choose("job", "Job", "StatefulSet"), "name": of}]);
        let labels = json!({"pod-template-hash": "7", INJECTION: choose("exempt", "disabled", choose("asks", "enabled", ""))});
        let metadata = json!({"name": of, "namespace": "shop", "labels": labels, "ownerReferences": owners});
        let spec = json!({"initContainers": [{"name": choose("sidecar", "kuma-sidecar", "other")}]});
        let status = json!({"conditions": [{"type": "Ready", "status": choose("ready", "True", "False")}]});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
    }

    fn east() -> Cluster {
        Cluster {
            context: "east".to_owned(),
        }
    }

    fn broken(kind: &str, can_create_pods: bool, pods: &[&str], with_sidecar: bool) -> Restarts {
        let reason = "why".to_owned();
        let workloads = vec![(
            workload(kind, "web", &json!({"replicas": 2})),
            Some(Fault { reason, can_create_pods }),
        )];
        Restarts::new(workloads, pods.iter().map(|traits| pod("web", traits)).collect(), with_sidecar)
    }

    #[test]
    fn plan_accounts_for_every_workload_and_pod() {
        let exempt = json!({"template": {"metadata": {"labels": {INJECTION: "disabled"}}}});
        let workloads = [
            workload("Deployment", "exempt", &exempt),
            workload("Deployment", "paused", &json!({"paused": true})),
            workload("Deployment", "web", &json!({})),
            workload("Deployment", "web-2", &json!({})),
            workload("CronJob", "nightly", &json!({})),
        ];
        let pods = [
            ("web", ""),
            ("web-2", "sidecar"),
            ("exempt", "exempt"),
            ("paused", ""),
            ("once", "job"),
        ];
        let plan = |with_sidecar| {
            let pods = pods.map(|(of, traits)| pod(of, traits));
            Restarts::new(workloads.clone().map(|one| (one, None)).into(), pods.into(), with_sidecar)
        };
        let expected = "Plan for east/shop:
  deployment/web     restart
  deployment/exempt  skip: its label refuses sidecars
  deployment/paused  skip: it is paused
  deployment/web-2   skip: its Pods need no change
  cronjob/nightly    gets a sidecar at its next run
  pod/paused         replace it by hand
  pod/once           ends with its Job, without a sidecar";
        assert_eq!(plan(true).describe(&east()), expected);
        assert_eq!(plan(true).pods_by_hand(), ["shop/paused"]);
        assert!(plan(true).risks(&east()).is_empty());
        assert_eq!(
            plan(false).comments(&east()),
            "# kubectl --context east -n shop rollout restart deployment/web-2 --field-manager=ursactl\n"
        );
    }

    #[test]
    fn stateful_set_is_a_risk_only_if_it_restarts() {
        let risks = |traits: &str, with_sidecar| {
            let set = workload("StatefulSet", "redis", &json!({"replicas": 3}));
            Restarts::new(vec![(set, None)], vec![pod("redis", traits)], with_sidecar).risks(&east())
        };
        assert!(
            matches!(&risks("ready", true)[..], [set, peers] if set.contains("statefulset/redis") && peers.contains("243.255.255.254"))
        );
        assert_eq!(risks("ready sidecar", false).len(), 1);
        assert!(risks("ready sidecar", true).is_empty());
    }

    #[test]
    fn broken_workload_replaces_only_unready_recreatable_pods() {
        for (kind, can_create_pods, pods, is_replaced) in [
            ("Deployment", true, &["", ""][..], true),
            ("Deployment", true, &["", "ready"], false),
            ("Deployment", false, &[""], false),
            ("StatefulSet", true, &[""], true),
            ("StatefulSet", true, &["", ""], false),
        ] {
            let plan = broken(kind, can_create_pods, pods, true);
            assert_eq!(plan.changes_pods(), is_replaced, "{kind} {pods:?}");
            assert_eq!(plan.pods_by_hand().len(), if is_replaced { 0 } else { pods.len() });
            assert!(!plan.comments(&east()).contains("restart") && plan.describe(&east()).contains("broken already"));
        }
        // A second run has nothing to do.
        assert!(!broken("Deployment", true, &["sidecar"], true).changes_pods());
        assert!(broken("Deployment", true, &["sidecar"], false).changes_pods());
    }

    #[test]
    fn replica_set_is_deleted_only_if_it_would_bring_sidecars_back() {
        for (pods, expected) in [
            (&["sidecar"][..], &["pod/web"][..]),
            (&["sidecar asks", "sidecar asks"], &["replicasets.apps/web-7"]),
            // One Pod has become ready since the plan.
            (&["sidecar asks", "sidecar asks ready"], &["pod/web"]),
            (&["sidecar ready"], &[]),
        ] {
            let pods = Vec::from_iter(pods.iter().map(|traits| pod("web", traits)));
            let objects = unready_objects(&workload("Deployment", "web", &json!({})), &pods, false);
            assert_eq!(Vec::from_iter(objects), expected);
        }
    }

    #[test]
    fn workload_that_the_sidecar_breaks_is_not_skipped_silently() {
        let risks = broken("Deployment", true, &["ready", "sidecar"], true).risks(&east());
        assert!(risks.concat().contains("the sidecar may be the cause"), "{risks:?}");
        assert!(broken("Deployment", true, &["sidecar"], true).risks(&east()).is_empty());
    }
}
