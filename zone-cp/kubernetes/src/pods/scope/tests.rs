//! Compares passes over a scope with passes over the whole namespace.

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};
use ursa_state::{StoreState, StoreView, WriteOp};

use super::*;
use crate::pods::{
    stored::Stored,
    tests::{place, pod, service},
};

/// A cluster, and the store of its zone.
struct Zone {
    cluster: Cluster,
    stale: Stale,
    view: StoreView,
}

impl Zone {
    fn new() -> Self {
        Self {
            cluster: Cluster::default(),
            stale: Stale::default(),
            view: StoreState::default().view().clone(),
        }
    }

    fn hear(&mut self, event: WatchEvent) {
        self.stale.hear(&mut self.cluster, event, &["shop".to_owned()].into());
    }

    fn add_service(&mut self, name: &str, address: &str, protocol: &str, selector: Value) {
        let spec =
            json!({"clusterIP": address, "selector": selector, "ports": [{"port": 80, "targetPort": 8080, "appProtocol": protocol}]});
        let mut new = service();
        (new.metadata.name, new.spec) = (Some(name.into()), serde_json::from_value(spec).unwrap());
        self.hear(WatchEvent::Services(Update::Applied(Box::new(new))));
    }

    fn store(&mut self, mut ops: Vec<WriteOp>) {
        for op in &mut ops {
            if let WriteOp::Put(put) = op {
                put.owner = None;
            }
        }
        if !ops.is_empty() {
            let (view, changes) = self.view.preview(ops).unwrap();
            self.view = view;
            for resource in changes.iter().flat_map(|change| change.before.iter().chain(&change.after)) {
                self.stale.mark_source(resource);
            }
        }
    }

    /// Makes passes until nothing is stale. Returns the numbers of Pods and Services in each.
    fn settle(&mut self) -> Vec<(usize, usize)> {
        let mut sizes = Vec::new();
        while let Some((namespace, mut scope)) = self.stale.0.pop_first() {
            scope.complete(&self.cluster, &namespace);
            let part = self
                .cluster
                .changes(&namespace, &scope, &Stored::of(&self.view, &place()), &self.view, &place());
            let mut whole = self.cluster.wanted(&namespace, &self.view, &place());
            whole.differences.retain(|key, _| scope.has_key(key));
            assert_eq!((&part.ops, &part.differences), (&whole.ops, &whole.differences), "{scope:?}");
            let pods = self.cluster.pods.values().filter(|pod| scope.has_pod(pod)).count();
            sizes.push((pods, self.cluster.services.values().filter(|one| scope.has_service(one)).count()));
            self.store(part.ops);
        }
        sizes
    }
}

fn pod_of(number: usize, app: &str, is_ready: bool) -> Box<Pod> {
    let mut new = pod(&format!("pod-{number}"), is_ready);
    new.labels_mut().insert("app".into(), app.into());
    new.status.as_mut().unwrap().pod_ip = Some(format!("10.0.0.{}", number + 1));
    Box::new(new)
}

#[test]
fn new_pod_costs_as_much_among_fifty_services_as_among_two() {
    for count in [2, 50] {
        let mut zone = Zone::new();
        zone.add_service("kubernetes", "10.96.0.1", "tcp", Value::Null);
        for number in 0..count {
            let name = format!("app-{number}");
            zone.add_service(&name, "10.96.0.2", "http", json!({"app": name}));
            zone.hear(WatchEvent::Pods(Update::Applied(pod_of(number, &name, true))));
        }
        assert_eq!(zone.settle()[0], (count, count + 1));
        let node = json!({"metadata": {"name": "new", "labels": {"kubernetes.io/hostname": "new"}}});
        zone.hear(WatchEvent::Nodes(Update::Applied(serde_json::from_value(node).unwrap())));
        zone.hear(WatchEvent::Pods(Update::Applied(pod_of(count, "app-0", true))));
        assert_eq!(zone.settle(), [(2, 1), (2, 1)]);
    }
}

#[test]
fn scoped_reconcile_matches_a_full_namespace_reconcile() {
    let (mut zone, mut random) = (Zone::new(), StdRng::seed_from_u64(1));
    zone.add_service("a", "10.96.0.1", "http", json!({"app": "a"}));
    zone.add_service("stable", "10.96.0.2", "grpc", json!({"app": "b", "version": "1"}));
    zone.add_service("headless", "None", "tcp", json!({"app": "c"}));
    zone.add_service("across", "10.96.0.3", "http2", json!({"version": "2"}));
    zone.add_service("listed", "10.96.0.4", "tcp", Value::Null);
    let slice = json!({
        "metadata": {"name": "listed", "namespace": "shop", "labels": {"kubernetes.io/service-name": "listed"}},
        "addressType": "IPv4", "ports": [{"port": 9090}], "endpoints": [{"addresses": ["10.0.0.1"]}, {"addresses": ["10.0.0.2"]}],
    });
    zone.hear(WatchEvent::Slices(Update::Applied(serde_json::from_value(slice).unwrap())));
    let mut below = |limit: usize| random.random_range(0..limit);
    for _ in 0..200 {
        let mut new = pod_of(below(7), ["a", "b", "c", "d"][below(4)], below(4) > 0);
        new.labels_mut().insert("version".into(), below(3).to_string());
        if below(4) == 0 {
            new.annotations_mut().clear();
        }
        let stored = zone
            .view
            .iter()
            .nth(below(10))
            .map(|resource| WriteOp::delete(resource.key.clone()));
        match below(6) {
            0 => zone.store(Vec::from_iter(stored)),
            1 => zone.hear(WatchEvent::Pods(Update::Deleted(new))),
            _ => zone.hear(WatchEvent::Pods(Update::Applied(new))),
        }
        if below(3) > 0 {
            zone.settle();
        }
    }
}
