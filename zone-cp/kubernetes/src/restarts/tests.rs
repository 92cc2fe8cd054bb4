use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{controller::Kind, *};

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

/// A Pod of the Deployment `web`. `state` is `ready`, or the reason why its sidecar waits.
fn pod(hash: &str, image: &str, state: &str) -> Pod {
    read(json!({
        "metadata": {"name": format!("web-{hash}-abcde"), "namespace": "shop", "labels": {"pod-template-hash": hash, "kuma.io/mesh": "default"},
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": format!("web-{hash}"), "uid": "1", "controller": true}]},
        "spec": {"containers": [], "initContainers": [{"name": SIDECAR, "image": image}]},
        "status": {"conditions": [{"type": "Ready", "status": if state == "ready" { "True" } else { "False" }}],
            "initContainerStatuses": [{"name": SIDECAR, "image": image, "imageID": "", "ready": false, "restartCount": 0,
                "state": {"waiting": {"reason": state}}}]},
    }))
}

#[test]
fn a_workload_is_done_only_when_its_old_pods_are_gone_and_its_new_ones_are_ready() {
    let state = |pods: &[Pod]| {
        let mut all = unsettled(pods.iter(), "example.com/ursa-proxy:2");
        all.remove(&("default".to_owned(), "shop/web".to_owned())).unwrap_or_default()
    };
    let (old, new) = (pod("1a", "example.com/ursa-proxy:1", "ready"), |state| {
        pod("2b", "mirror/ursa-proxy:2", state)
    });
    assert_eq!(state(std::slice::from_ref(&old)).controllers(), Ok(vec![&owner("web")]));
    assert!(matches!(state(&[old.clone(), new("ready")]).progress(), State::Busy(_)));
    assert!(matches!(state(&[new("PodInitializing")]).progress(), State::Busy(_)));
    assert_eq!(state(&[new("ready")]).progress(), State::Done, "another registry is the same image");
    let broken = "the container kuma-sidecar of Pod web-2b-abcde is in CrashLoopBackOff";
    assert_eq!(
        state(&[old.clone(), new("CrashLoopBackOff")]).progress(),
        State::Failed(broken.to_owned())
    );
    let mut alone = old;
    alone.metadata.owner_references = None;
    state(&[alone]).controllers().unwrap_err();
}

#[test]
fn a_restart_begins_only_if_its_strategy_keeps_the_budget() {
    let template = json!({"metadata": {"labels": {"app": "web"}}});
    let deployment = |replicas: i32, strategy: Value| {
        let spec = json!({"replicas": replicas, "strategy": strategy, "selector": {}, "template": template});
        Controller::of_deployment(&owner("web"), read(json!({"spec": spec})))
    };
    let budget = |app: &str, allowed: i32| -> [PodDisruptionBudget; 1] {
        [read(
            json!({"metadata": {"name": "b", "namespace": "shop", "generation": 1}, "spec": {"selector": {"matchLabels": {"app": app}}},
            "status": {"observedGeneration": 1, "disruptionsAllowed": allowed, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0}}),
        )]
    };
    let needs = |controller: Controller| (0..10).find(|allowed| controller.may_restart(&budget("web", *allowed), &[]).is_ok());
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

    let (all, other) = (deployment(3, json!({"type": "Recreate"})), [deployment(1, rolling("25%"))]);
    assert_eq!(all.may_restart(&budget("db", 0), &other), Ok(()));
    assert!(all.may_restart(&budget("web", 9), &other).unwrap_err().contains("under the same"));
}
