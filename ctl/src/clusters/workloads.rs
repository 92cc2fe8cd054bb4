//! Restarts the workloads of a cluster, so that their Pods get or lose their sidecars. Each follows its own strategy of rolling updates.
use std::time::Duration;

use serde_json::{Value, json};
use ursa_ctl_client::error::{Error, Result};

use super::kubectl::{Cluster, items, name, text};
use super::waiting::{last_warning, pod_problem, require, until};
use crate::terminal::print_step;

/// The label by which a namespace or a Pod asks for sidecars.
pub(crate) const INJECTION: &str = "kuma.io/sidecar-injection";
/// The kinds that can be restarted. Deployments come first, because they keep their old Pods if the new ones cannot start.
pub(crate) const KINDS: &str = "deployments.apps,statefulsets.apps,daemonsets.apps";

/// Whether the label of a namespace, a Pod or a template asks for sidecars, or refuses them. Source: `zone-cp/kubernetes/src/inject.rs`.
pub(crate) fn asks_for_sidecar(object: &Value) -> Option<bool> {
    match text(&object["metadata"]["labels"][INJECTION]) {
        "enabled" | "true" | "yes" => Some(true),
        "disabled" | "false" | "no" => Some(false),
        _ => None,
    }
}

pub(crate) fn has_sidecar(pod: &Value) -> bool {
    let mut containers = items(&pod["spec"]["initContainers"])
        .iter()
        .chain(items(&pod["spec"]["containers"]));
    containers.any(|container| container["name"] == "kuma-sidecar")
}

pub(crate) fn is_stopping(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// Lists the Pods that have not ended.
pub(crate) fn live_pods(cluster: &Cluster, namespace: &str) -> Result<Vec<Value>> {
    let mut pods = cluster.list(namespace, "pods", "")?;
    pods.retain(|pod| !["Succeeded", "Failed"].contains(&text(&pod["status"]["phase"])));
    Ok(pods)
}

/// A Deployment, StatefulSet, DaemonSet or CronJob.
#[derive(Clone, Debug)]
pub(crate) struct Workload(pub Value);

impl Workload {
    pub(crate) fn namespace(&self) -> &str {
        text(&self.0["metadata"]["namespace"])
    }

    /// Returns the name for kubectl, such as `deployment/web`.
    pub(crate) fn title(&self) -> String {
        format!("{}/{}", text(&self.0["kind"]).to_lowercase(), name(&self.0))
    }

    pub(crate) fn template(&self) -> &Value {
        self.0
            .pointer("/spec/jobTemplate/spec/template")
            .unwrap_or(&self.0["spec"]["template"])
    }

    /// Builds a Pod as this workload creates it, for a dry run. `label` is the value of its label [`INJECTION`].
    pub(crate) fn sample_pod(&self, label: Option<&str>) -> Value {
        let (metadata, mut spec) = (&self.template()["metadata"], self.template()["spec"].clone());
        let claims = items(&self.0["spec"]["volumeClaimTemplates"]);
        let own = items(&spec["volumes"])
            .iter()
            .filter(|volume| claims.iter().all(|claim| volume["name"] != name(claim)));
        let volumes: Value = own
            .cloned()
            .chain(claims.iter().map(|claim| json!({"name": name(claim), "emptyDir": {}})))
            .collect();
        spec["volumes"] = volumes;
        let mut labels = metadata["labels"].as_object().cloned().unwrap_or_default();
        labels.remove(INJECTION);
        labels.extend(label.map(|value| (INJECTION.to_owned(), json!(value))));
        let metadata = json!({"generateName": format!("{}-", name(&self.0)), "labels": labels, "annotations": metadata["annotations"]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    }

    pub(crate) fn owns(&self, pod: &Value) -> bool {
        let metadata = &pod["metadata"];
        let replica_set = format!("{}-{}", name(&self.0), text(&metadata["labels"]["pod-template-hash"]));
        let is_owner = |owner: &Value| match text(&self.0["kind"]) {
            "Deployment" => owner["kind"] == "ReplicaSet" && owner["name"] == replica_set,
            kind => owner["kind"] == kind && owner["name"] == name(&self.0),
        };
        metadata["namespace"] == self.namespace() && items(&metadata["ownerReferences"]).iter().any(is_owner)
    }

    /// Whether a restart replaces all Pods. A Gateway's Pods are proxies, which a restart does not change.
    fn can_restart(&self) -> bool {
        let (spec, owners) = (&self.0["spec"], items(&self.0["metadata"]["ownerReferences"]));
        let partition = spec["updateStrategy"]["rollingUpdate"]["partition"].as_u64().unwrap_or(0);
        let is_manual = spec["paused"] == true || spec["updateStrategy"]["type"] == "OnDelete" || partition > 0;
        !is_manual && owners.iter().all(|owner| owner["kind"] != "Gateway")
    }

    /// Whether a restart stops the last old Pod before a new one is ready.
    pub(crate) fn has_downtime(&self) -> bool {
        let spec = &self.0["spec"];
        let (replicas, unavailable) = (
            spec["replicas"].as_u64().unwrap_or(1),
            &spec["strategy"]["rollingUpdate"]["maxUnavailable"],
        );
        match text(&self.0["kind"]) {
            "Deployment" => spec["strategy"]["type"] == "Recreate" || unavailable == "100%" || unavailable.as_u64() >= Some(replicas),
            "StatefulSet" => replicas == 1,
            _ => self.0["status"]["desiredNumberScheduled"] == 1,
        }
    }

    /// Fails with the reason unless all Pods are of the newest template, and ready.
    pub(crate) fn require_rolled_out(&self, cluster: &Cluster) -> Result<()> {
        let status = &self.0["status"];
        let counts = match text(&self.0["kind"]) {
            "DaemonSet" => [
                "desiredNumberScheduled",
                "updatedNumberScheduled",
                "numberAvailable",
                "currentNumberScheduled",
            ]
            .map(|field| &status[field]),
            _ => [
                &self.0["spec"]["replicas"],
                &status["updatedReplicas"],
                &status["availableReplicas"],
                &status["replicas"],
            ],
        };
        let [wanted, new, ready, all] = counts.map(|count| count.as_u64().unwrap_or(0));
        if status["observedGeneration"] == self.0["metadata"]["generation"] && [new, ready, all] == [wanted; 3] {
            return Ok(());
        }
        let pods = live_pods(cluster, self.namespace())?;
        let problem = pods.iter().filter(|pod| self.owns(pod)).find_map(pod_problem);
        let problem = problem.or_else(|| last_warning(cluster, self.namespace(), name(&self.0)));
        let problem = problem.map(|problem| format!("; {problem}")).unwrap_or_default();
        Err(Error::failed(format!(
            "{} has {new} new and {ready} ready Pods of {wanted}{problem}",
            self.title()
        )))
    }

    /// Returns the arguments of the kubectl command that restarts the workload. A template that asks for a sidecar may have to lose that label.
    pub(crate) fn restart_command(&self, with_sidecar: bool) -> [String; 3] {
        if with_sidecar || asks_for_sidecar(self.template()) != Some(true) {
            return ["rollout".to_owned(), "restart".to_owned(), self.title()];
        }
        let patch = json!({"spec": {"template": {"metadata": {"labels": {INJECTION: null}}}}});
        ["patch".to_owned(), self.title(), format!("--patch={patch}")]
    }
}

/// The restarts that give Pods their sidecars, or take them away.
pub(crate) struct Restarts {
    with_sidecar: bool,
    pub workloads: Vec<Workload>,
    /// The Pods that must change too, but that no restart replaces, as `NAMESPACE/NAME`.
    pub other_pods: Vec<String>,
}

fn must_change(pod: &Value, with_sidecar: bool) -> bool {
    has_sidecar(pod) != with_sidecar && !(with_sidecar && asks_for_sidecar(pod) == Some(false))
}

impl Restarts {
    pub(crate) fn plan(workloads: &[Workload], pods: &[Value], with_sidecar: bool) -> Self {
        let pods = Vec::from_iter(pods.iter().filter(|pod| must_change(pod, with_sidecar) && !is_stopping(pod)));
        let workloads = workloads
            .iter()
            .filter(|one| one.can_restart() && pods.iter().any(|pod| one.owns(pod)));
        let workloads: Vec<Workload> = workloads.cloned().collect();
        let others = pods.iter().filter(|pod| !workloads.iter().any(|one| one.owns(pod)));
        let other_pods = others
            .map(|pod| format!("{}/{}", text(&pod["metadata"]["namespace"]), name(pod)))
            .collect();
        Self {
            with_sidecar,
            workloads,
            other_pods,
        }
    }

    /// Returns a sentence for each workload whose restart loses calls.
    pub(crate) fn risks(&self, cluster: &Cluster) -> Vec<String> {
        let risk = |one: &Workload| {
            format!(
                "{} in {}/{} is down while it restarts",
                one.title(),
                cluster.context,
                one.namespace()
            )
        };
        self.workloads.iter().filter(|one| one.has_downtime()).map(risk).collect()
    }

    /// Returns the commands of [`Self::run`] as comments.
    pub(crate) fn comments(&self, cluster: &Cluster) -> String {
        let comment = |one: &Workload| {
            let [verb, second, last] = one.restart_command(self.with_sidecar);
            format!(
                "# kubectl --context {} -n {} {verb} {second} '{last}'\n",
                cluster.context,
                one.namespace()
            )
        };
        self.workloads.iter().map(comment).collect()
    }

    /// Restarts one workload after the other, and stops at the first that does not become ready. Set the namespaces' labels first.
    pub(crate) fn run(&self, cluster: &Cluster, timeout: Duration) -> Result<()> {
        for workload in &self.workloads {
            let (namespace, title) = (workload.namespace(), workload.title());
            let place = format!("{}/{namespace}", cluster.context);
            // The API server learns of a namespace's label with a delay. The rollout reports a refusal, such as that of a full quota.
            until(&format!("the label of {place}"), timeout, || {
                let pod = cluster.dry_run(namespace, &workload.sample_pod(None));
                require(
                    !pod.is_ok_and(|pod| has_sidecar(&pod) != self.with_sidecar),
                    "new Pods do not follow it",
                )
            })?;
            cluster.kubectl(
                namespace,
                &workload.restart_command(self.with_sidecar).each_ref().map(String::as_str),
                "",
            )?;
            until(&place, timeout, || {
                Workload(cluster.get(namespace, &title)?).require_rolled_out(cluster)
            })?;
            print_step(&format!(
                "{place}: {title} runs {} sidecars\n",
                if self.with_sidecar { "with" } else { "without" }
            ))?;
        }
        Ok(())
    }

    /// Waits until the replaced Pods of a namespace have ended.
    pub(crate) fn wait_for_old_pods(&self, cluster: &Cluster, namespace: &str, timeout: Duration) -> Result<()> {
        let is_old = |pod: &&Value| must_change(pod, self.with_sidecar) && self.workloads.iter().any(|one| one.owns(pod));
        until(&cluster.context, timeout, || {
            match live_pods(cluster, namespace)?.iter().find(is_old) {
                Some(pod) => Err(Error::failed(format!("the old Pod {} still runs", name(pod)))),
                None => Ok(()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deployment(name: &str, spec: Value) -> Workload {
        Workload(json!({"kind": "Deployment", "metadata": {"name": name, "namespace": "shop"}, "spec": spec}))
    }

    fn pod(of: &str, container: &str, label: &str) -> Value {
        let owners = json!([{"kind": "ReplicaSet", "name": format!("{of}-7")}]);
        let labels = json!({"pod-template-hash": "7", INJECTION: label});
        let metadata = json!({"name": of, "namespace": "shop", "labels": labels, "ownerReferences": owners});
        json!({"metadata": metadata, "spec": {"initContainers": [{"name": container}]}})
    }

    #[test]
    fn only_workloads_whose_pods_must_change_are_restarted() {
        let mut all = Vec::from(["web", "web-2", "exempt"].map(|name| deployment(name, json!({}))));
        all.push(deployment("paused", json!({"paused": true})));
        let pods = [
            pod("web", "", ""),
            pod("web-2", "kuma-sidecar", ""),
            pod("exempt", "", "disabled"),
            pod("paused", "", ""),
        ];
        let titles = |plan: &Restarts| Vec::from_iter(plan.workloads.iter().map(Workload::title));
        let entering = Restarts::plan(&all, &pods, true);
        assert_eq!(titles(&entering), ["deployment/web"]);
        assert_eq!(entering.other_pods, ["shop/paused"]);
        assert_eq!(titles(&Restarts::plan(&all, &pods, false)), ["deployment/web-2"]);
    }

    #[test]
    fn a_restart_that_stops_the_last_pod_is_known() {
        let rolling = |replicas: u8, most: Value| json!({"replicas": replicas, "strategy": {"rollingUpdate": {"maxUnavailable": most}}});
        for (spec, is_down) in [
            (rolling(1, json!("25%")), false),
            (rolling(2, json!(1)), false),
            (rolling(1, json!(1)), true),
            (json!({"replicas": 3, "strategy": {"type": "Recreate"}}), true),
        ] {
            assert_eq!(deployment("web", spec.clone()).has_downtime(), is_down, "{spec}");
        }
    }
}
