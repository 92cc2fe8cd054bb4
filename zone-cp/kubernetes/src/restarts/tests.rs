use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    controller::{Kind, Owner},
    *,
};
use crate::inject::{INIT, SIDECAR};

fn read<T: DeserializeOwned>(json: Value) -> T {
    serde_json::from_value(json).unwrap()
}

fn owner(name: &str) -> Owner {
    Owner {
        kind: Kind::Deployment,
        namespace: "shop".to_owned(),
        name: name.to_owned(),
    }
}

/// A Pod of the Deployment `web`. `state` is `ready`, `unready`, or the reason why its sidecar waits.
fn pod(hash: &str, image: &str, state: &str) -> Pod {
    read(json!({
        "metadata": {"name": format!("web-{hash}-abcde"), "namespace": "shop", "labels": {"pod-template-hash": hash, "kuma.io/mesh": "default"},
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": format!("web-{hash}"), "uid": "1", "controller": true}]},
        "spec": {"containers": [], "initContainers": [{"name": SIDECAR, "image": image}]},
        "status": {"conditions": [{"type": "Ready", "status": if state == "ready" { "True" } else { "False" }}],
            "initContainerStatuses": [{"name": SIDECAR, "image": image, "imageID": "", "ready": false, "started": state.ends_with("ready"), "restartCount": 0,
                "state": {"waiting": {"reason": state}}}]},
    }))
}

#[test]
fn workload_is_done_only_when_its_old_pods_are_gone_and_its_new_ones_are_ready() {
    let state = |pods: &[Pod]| {
        let mut all = unsettled(pods.iter(), "example.com/ursa-proxy:2");
        all.remove(&("default".to_owned(), "shop/web".to_owned())).unwrap_or_default()
    };
    let (old, new) = (pod("1a", "example.com/ursa-proxy:1", "ready"), |state| {
        pod("2b", "mirror/ursa-proxy:2", state)
    });
    assert_eq!(state(std::slice::from_ref(&old)).controllers(), Ok([&owner("web")].into()));
    assert!(matches!(state(&[old.clone(), new("ready")]).progress(), UpgradeState::Busy(_)));
    assert!(matches!(state(&[new("PodInitializing")]).progress(), UpgradeState::Busy(_)));
    assert_eq!(
        state(&[new("ready")]).progress(),
        UpgradeState::Done,
        "another registry is the same image"
    );
    let mut patched = json!(pod("2b", "own/build:7", "ready"));
    patched["spec"]["initContainers"][0]["env"] = json!([{"name": "INJECTED_IMAGE", "value": "example.com/ursa-proxy:2"}]);
    assert_eq!(
        state(&[read(patched), pod("2b", "ursa-proxy:2@sha256:0a", "ready")]).progress(),
        UpgradeState::Done
    );
    let broken = "the container kuma-sidecar of Pod web-2b-abcde is in CrashLoopBackOff";
    assert_eq!(
        state(&[old.clone(), new("CrashLoopBackOff")]).progress(),
        UpgradeState::Failed(broken.to_owned())
    );
    let mut alone = old;
    alone.metadata.owner_references = None;
    state(&[alone]).controllers().unwrap_err();
}

fn deployment(replicas: i32, strategy: Value) -> Controller {
    let spec = json!({"replicas": replicas, "strategy": strategy, "selector": {}, "template": {"metadata": {"labels": {"app": "web"}}}});
    Controller::of_deployment(&owner("web"), read(json!({"spec": spec})))
}

/// A budget that allows one unavailable Pod when all are healthy, and `allowed` now.
fn budget(app: &str, allowed: i32) -> [PodDisruptionBudget; 1] {
    [read(
        json!({"metadata": {"name": "b", "namespace": "shop", "generation": 1}, "spec": {"selector": {"matchLabels": {"app": app}}},
        "status": {"observedGeneration": 1, "disruptionsAllowed": allowed, "currentHealthy": 0, "desiredHealthy": 7, "expectedPods": 8}}),
    )]
}

#[test]
fn unready_pods_are_repaired_first_and_evictions_wait_for_each_other() {
    let controller = deployment(8, json!({"rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}}));
    let step = |old: &[&str], new: &[&str], allowed: i32, running: &[&Controller]| {
        let pods = old
            .iter()
            .map(|state| pod("1a", "p:1", state))
            .chain(new.iter().map(|state| pod("2b", "p:2", state)));
        let (_, workload) = unsettled(Vec::from_iter(pods).iter(), "p:2").pop_first().unwrap();
        match next_step(&workload, &controller, &budget("web", allowed), running) {
            Ok(Some(Step::Repair(pods))) => format!("repair {}", pods.len()),
            Ok(Some(Step::Evict(_))) => "evict".to_owned(),
            Ok(Some(Step::Restart)) => "restart".to_owned(),
            Ok(None) => "wait".to_owned(),
            Err(_) => "blocked".to_owned(),
        }
    };
    assert_eq!(
        [0, 1, 2].map(|allowed| step(&["ready"], &[], allowed, &[])),
        ["blocked", "evict", "restart"]
    );
    assert_eq!([0, 1].map(|allowed| step(&["ready"], &["unready"], allowed, &[])), ["wait"; 2]);
    assert_eq!(step(&["ready"], &[], 2, &[&controller]), "wait");
    assert_eq!(
        step(&["CrashLoopBackOff", "PodInitializing", "unready"], &["unready"], 0, &[&controller]),
        "repair 2"
    );
    assert_eq!(step(&["unready", "unready", "ready"], &[], 0, &[]), "repair 1");
    assert_eq!(step(&["unready"], &["unready"], 0, &[]), "wait");

    assert_eq!(controller.can_ever_restart(&budget("web", 0)), Ok(()));
    let two = [budget("web", 1), budget("web", 1)].concat();
    assert!(controller.can_ever_restart(&two).unwrap_err().contains("several budgets"));
}

#[test]
fn trial_pod_matches_no_selector_and_passes_once_its_sidecar_starts() {
    let template = read(json!({
        "metadata": {"labels": {"app": "db"}, "annotations": {"kuma.io/container-patches": "large", "vault.example/inject": "true"}},
        "spec": {"serviceAccountName": "db", "priorityClassName": "high", "containers": [{"name": "db", "image": "postgres"}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "rows"}}]},
    }));
    let text = json!(trial::pod(&owner("db"), &template, "default", "p:2", None)).to_string();
    assert!(
        ["large", "serviceAccountName", "emptyDir"].iter().all(|part| text.contains(part)),
        "{text}"
    );
    assert!(
        ["\"app\"", "vault", "high", "postgres", "rows"]
            .iter()
            .all(|part| !text.contains(part)),
        "{text}"
    );

    let verdict = |state: &str| trial::verdict(Some(&pod("2b", "p:2", state)));
    assert_eq!([verdict("PodInitializing"), verdict("unready")], [None, Some(UpgradeState::Done)]);
    assert!(matches!(
        [verdict("ImagePullBackOff"), trial::verdict(None)],
        [Some(UpgradeState::Failed(_)), Some(UpgradeState::Blocked(_))]
    ));
    let mut failed = json!(pod("2b", "p:2", ""));
    let status = &mut failed["status"]["initContainerStatuses"][0];
    (status["name"], status["state"]) = (
        json!(INIT),
        json!({"terminated": {"exitCode": 1, "reason": "Error", "message": "a\nno nft\n"}}),
    );
    assert!(matches!(trial::verdict(Some(&read(failed))), Some(UpgradeState::Failed(why)) if why.ends_with("(Error: no nft)")));
}

#[test]
fn restart_begins_only_if_its_strategy_keeps_the_budget() {
    let template = json!({"metadata": {"labels": {"app": "web"}}});
    let needs = |controller: Controller| (0..10).find(|allowed| controller.method(&budget("web", *allowed), &[]) == Ok(Method::Restart));
    let rolling = |surge: &str| json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": "25%"}});
    assert_eq!(needs(deployment(3, rolling("25%"))), Some(0));
    assert_eq!(needs(deployment(8, rolling("25%"))), Some(2));
    assert_eq!(needs(deployment(3, rolling("0%"))), Some(1));
    assert_eq!(needs(deployment(3, json!({"type": "Recreate"}))), Some(3));
    let set = |strategy: Value| {
        read(json!({"spec": {"replicas": 3, "updateStrategy": strategy, "selector": {}, "serviceName": "", "template": template}}))
    };
    let stateful = |strategy| needs(Controller::of_stateful_set(&owner("web"), set(strategy)));
    assert_eq!(
        [json!({}), json!({"type": "OnDelete"}), json!({"rollingUpdate": {"partition": 1}})].map(stateful),
        [Some(1), None, None]
    );
    let daemon = read(json!({"spec": {"selector": {}, "template": template}}));
    assert_eq!(needs(Controller::of_daemon_set(&owner("web"), daemon)), Some(1));

    let (all, other) = (deployment(3, json!({"type": "Recreate"})), deployment(1, rolling("25%")));
    assert_eq!(all.method(&budget("db", 0), &[&other]), Ok(Method::Restart));
    assert!(all.method(&budget("web", 9), &[&other]).unwrap_err().contains("under the same"));
}
