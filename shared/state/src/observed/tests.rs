use std::collections::{BTreeMap, BTreeSet, VecDeque};

use parking_lot::Mutex;
use proptest::prelude::*;
use serde_json::json;

use super::*;

/// The zones that a node believes it serves.
#[derive(Clone, Default)]
struct Claims(Arc<Mutex<BTreeMap<String, u64>>>);

impl ObservedWriteAuthority for Claims {
    fn claimed(&self, zone: &str) -> Option<u64> {
        self.0.lock().get(zone).copied()
    }
}

impl Claims {
    fn claim(&self, zone: &str, epoch: u64) {
        self.0.lock().insert(zone.to_owned(), epoch);
    }

    fn release(&self, zone: &str) {
        self.0.lock().remove(zone);
    }
}

fn zone_key(zone: &str) -> ResourceKey {
    ResourceKey::new(Kind::Zone, "", zone).unwrap()
}

fn put(zone: &str, name: &str, value: u32) -> ObservedStateChange {
    ObservedStateChange::Put {
        key: ResourceKey::new(Kind::Dataplane, "default", &format!("{zone}-{name}")).unwrap(),
        labels: Labels::new(),
        spec: json!({ "value": value }).into(),
        status: None,
        owner: Some(zone_key(zone)),
    }
}

fn insight(zone: &str, spec: serde_json::Value) -> ObservedStateChange {
    ObservedStateChange::Put {
        key: ResourceKey::new(Kind::ZoneInsight, "", zone).unwrap(),
        labels: Labels::new(),
        spec: spec.into(),
        status: None,
        owner: Some(zone_key(zone)),
    }
}

fn delete(zone: &str, name: &str) -> ObservedStateChange {
    ObservedStateChange::Delete(ResourceKey::new(Kind::Dataplane, "default", &format!("{zone}-{name}")).unwrap())
}

fn node(id: u64) -> (ObservedStateStore, Claims) {
    let claims = Claims::default();
    (ObservedStateStore::of_node(id, Arc::new(claims.clone())), claims)
}

/// The content that must be equal on all nodes.
type Content = BTreeMap<ResourceKey, (serde_json::Value, Timestamp, Timestamp, u64)>;

fn content(view: &ObservedStateView, zone: &str) -> Content {
    let entry = |r: &Arc<Resource>| (r.key.clone(), (r.spec.to_value(), r.created, r.modified, r.version));
    view.of_zone(zone).map(entry).collect()
}

fn replicate(from: (u64, &ObservedStateStore), to: &ObservedStateStore, follower: &mut ReplicationCursor) -> Vec<MergeOutcome> {
    let updates = follower.updates(&from.1.view(), Timestamp(9));
    updates.into_iter().map(|update| to.merge(from.0, update)).collect()
}

#[test]
fn holder_sends_a_full_copy_and_then_deltas() {
    let ((one, claims), (two, _)) = (node(1), node(2));
    claims.claim("east", 5);
    one.apply(Timestamp(1), [put("east", "a", 1), put("east", "b", 1)]);
    let mut follower = ReplicationCursor::new(2);
    assert_eq!(replicate((1, &one), &two, &mut follower), [MergeOutcome::Taken]);
    assert_eq!(two.view().copy_of("east").unwrap().holder, ObservedReplicaOwner::Node(1));

    one.apply(Timestamp(2), [put("east", "a", 2), put("east", "c", 1)]);
    one.apply(Timestamp(3), [delete("east", "b")]);
    let updates = follower.updates(&one.view(), Timestamp(9));
    let [ReplicaUpdate::Delta { puts, deletes, .. }] = updates.as_slice() else {
        panic!("{updates:?}")
    };
    assert_eq!((puts.len(), deletes.len()), (2, 1), "two batches are one update");
    assert_eq!(two.merge(1, updates[0].clone()), MergeOutcome::Taken);
    assert_eq!(two.merge(1, updates[0].clone()), MergeOutcome::Known, "again is harmless");
    assert_eq!(content(&one.view(), "east"), content(&two.view(), "east"));
    assert!(follower.updates(&one.view(), Timestamp(9)).is_empty());

    one.apply(Timestamp(4), [put("east", "a", 2)]);
    assert!(follower.updates(&one.view(), Timestamp(9)).is_empty(), "nothing changed");
}

#[test]
fn newer_stream_wins_and_late_writes_of_the_older_are_dropped() {
    let ((one, first), (two, second)) = (node(1), node(2));
    first.claim("east", 5);
    one.apply(Timestamp(1), [put("east", "a", 1)]);
    let (mut to_two, mut to_one) = (ReplicationCursor::new(2), ReplicationCursor::new(1));
    replicate((1, &one), &two, &mut to_two);

    second.claim("east", 6);
    two.apply(Timestamp(2), [put("east", "a", 2)]);
    // Node 1 does not know of the takeover yet, and writes.
    one.apply(Timestamp(3), [put("east", "a", 99)]);
    first.release("east");
    replicate((1, &one), &two, &mut to_two);
    assert_eq!(content(&two.view(), "east").values().next().unwrap().0, json!({ "value": 2 }));
    replicate((2, &two), &one, &mut to_one);
    assert_eq!(content(&one.view(), "east"), content(&two.view(), "east"));
    assert_eq!(one.view().copy_of("east").unwrap().holder, ObservedReplicaOwner::Node(2));
    // Now node 1 knows of the takeover.
    one.apply(Timestamp(4), [put("east", "a", 100), delete("east", "a")]);
    assert_eq!(content(&one.view(), "east"), content(&two.view(), "east"));
}

#[test]
fn takeover_by_a_node_with_a_slow_clock_loses_no_updates() {
    let ((one, first), (two, second)) = (node(1), node(2));
    first.claim("east", 1_000);
    one.apply(Timestamp(1), [put("east", "a", 1)]);
    replicate((1, &one), &two, &mut ReplicationCursor::new(2));
    // Node 1 dies; node 2's clock is far behind.
    two.lost(1, Timestamp(7));
    second.claim("east", 3);
    two.apply(Timestamp(2), [put("east", "a", 2)]);
    assert_eq!(two.view().copy_of("east").unwrap().holder, ObservedReplicaOwner::Here);
    // Node 1 restarts with its old data.
    let (back, _) = node(1);
    back.merge(1, one.view().full("east", Timestamp(8)).unwrap());
    back.lost(1, Timestamp(8));
    replicate((1, &back), &two, &mut ReplicationCursor::new(2));
    replicate((2, &two), &back, &mut ReplicationCursor::new(1));
    assert_eq!(content(&back.view(), "east").values().next().unwrap().0, json!({ "value": 2 }));
    assert_eq!(content(&back.view(), "east"), content(&two.view(), "east"));
}

#[test]
fn follower_too_far_behind_gets_a_full_copy() {
    let ((one, claims), (two, _)) = (node(1), node(2));
    claims.claim("east", 5);
    one.apply(Timestamp(1), [put("east", "a", 0)]);
    let mut follower = ReplicationCursor::new(2);
    replicate((1, &one), &two, &mut follower);
    for value in 0..=u32::try_from(MAX_JOURNAL).unwrap() {
        one.apply(Timestamp(2), [put("east", "b", value)]);
    }
    let updates = follower.updates(&one.view(), Timestamp(9));
    assert!(matches!(updates.as_slice(), [ReplicaUpdate::Full { .. }]), "{updates:?}");
    assert!(one.view().journal.size() <= MAX_JOURNAL);
    two.merge(1, updates[0].clone());
    assert_eq!(content(&one.view(), "east"), content(&two.view(), "east"));
}

#[test]
fn delta_on_a_missing_base_is_a_gap() {
    let ((one, claims), (two, _)) = (node(1), node(2));
    claims.claim("east", 5);
    one.apply(Timestamp(1), [put("east", "a", 1)]);
    let mut follower = ReplicationCursor::new(2);
    follower.updates(&one.view(), Timestamp(9));
    one.apply(Timestamp(2), [put("east", "b", 1)]);
    assert_eq!(replicate((1, &one), &two, &mut follower), [MergeOutcome::Gap]);
    assert_eq!(replicate((1, &one), &two, &mut ReplicationCursor::new(2)), [MergeOutcome::Taken]);
    assert_eq!(content(&one.view(), "east"), content(&two.view(), "east"));
}

#[test]
fn zone_deletion_replicates_and_the_zone_can_return() {
    let ((one, claims), (two, _)) = (node(1), node(2));
    claims.claim("east", 5);
    one.apply(Timestamp(1), [put("east", "a", 1)]);
    let mut follower = ReplicationCursor::new(2);
    replicate((1, &one), &two, &mut follower);
    one.forget(|zone| zone == "east");
    claims.release("east");
    one.apply(Timestamp(2), [put("east", "a", 2)]);
    assert!(one.view().copy_of("east").is_none(), "nobody speaks for it any more");
    assert_eq!(replicate((1, &one), &two, &mut follower), [MergeOutcome::Taken]);
    assert_eq!(two.view().list(Kind::Dataplane).count(), 0);
    claims.claim("east", 6);
    one.apply(Timestamp(3), [put("east", "b", 1)]);
    assert_eq!(replicate((1, &one), &two, &mut follower), [MergeOutcome::Taken]);
    assert_eq!(content(&one.view(), "east"), content(&two.view(), "east"));
}

#[test]
fn late_drop_keeps_newer_data() {
    let ((one, first), (two, second)) = (node(1), node(2));
    first.claim("east", 5);
    one.apply(Timestamp(1), [put("east", "a", 1)]);
    let fence = one.view().copy_of("east").unwrap().at.fence;
    second.claim("east", 6);
    two.apply(Timestamp(2), [put("east", "a", 2)]);
    let (three, _) = node(3);
    replicate((2, &two), &three, &mut ReplicationCursor::new(3));
    let drop = ReplicaUpdate::Drop {
        zone: "east".into(),
        up_to: fence,
    };
    assert_eq!(three.merge(1, drop), MergeOutcome::Known);
    assert_eq!(content(&three.view(), "east"), content(&two.view(), "east"));
}

#[test]
fn delta_from_another_stream_is_a_gap() {
    let ((one, first), (two, second), (three, _)) = (node(1), node(2), node(3));
    first.claim("east", 5);
    one.apply(Timestamp(1), [put("east", "a", 1)]);
    replicate((1, &one), &three, &mut ReplicationCursor::new(3));
    second.claim("east", 6);
    let mut follower = ReplicationCursor::new(3);
    two.apply(Timestamp(2), [put("east", "a", 2)]);
    follower.updates(&two.view(), Timestamp(9));
    two.apply(Timestamp(3), [put("east", "b", 2)]);
    assert_eq!(
        replicate((2, &two), &three, &mut follower),
        [MergeOutcome::Gap],
        "it would mix two copies"
    );
    assert_eq!(content(&three.view(), "east"), content(&one.view(), "east"));
}

#[test]
fn resources_without_a_zone_are_not_replicated() {
    let ((one, _), (two, _)) = (node(1), node(2));
    let mine = ObservedStateChange::Put {
        key: ResourceKey::new(Kind::Dataplane, "default", "mine").unwrap(),
        labels: Labels::new(),
        spec: json!({}).into(),
        status: None,
        owner: None,
    };
    one.apply(Timestamp(1), [mine]);
    assert_eq!(one.view().list(Kind::Dataplane).count(), 1);
    assert!(replicate((1, &one), &two, &mut ReplicationCursor::new(2)).is_empty());
}

#[test]
fn zone_held_by_no_node_is_shown_offline_with_its_proxies() {
    let ((one, claims), (two, _)) = (node(1), node(2));
    claims.claim("east", 5);
    let open = json!({ "subscriptions": [{ "id": "1", "connectTime": "2026-01-31T12:00:00Z" }] });
    let proxy = ObservedStateChange::Put {
        key: ResourceKey::new(Kind::DataplaneInsight, "default", "a").unwrap(),
        labels: Labels::new(),
        spec: open.clone().into(),
        status: None,
        owner: Some(zone_key("east")),
    };
    one.apply(Timestamp(1), [insight("east", open), proxy, put("east", "a", 1)]);
    replicate((1, &one), &two, &mut ReplicationCursor::new(2));
    let ends = |view: &ObservedStateView| {
        let of = |kind| {
            view.list(kind)
                .next()
                .unwrap()
                .spec
                .pointer("/subscriptions/0/disconnectTime")
                .cloned()
        };
        [of(Kind::ZoneInsight), of(Kind::DataplaneInsight)]
    };
    let (mut shown_at_one, mut shown_at_two) = (OfflineAwareViewBuilder::default(), OfflineAwareViewBuilder::default());
    assert_eq!(ends(&shown_at_two.of(&two.view())), [None, None]);
    let heard = Timestamp::parse_rfc3339("2026-01-31T12:34:56Z").unwrap();
    two.lost(1, heard);
    let shown = shown_at_two.of(&two.view());
    assert_eq!(
        ends(&shown),
        [Some(json!("2026-01-31T12:34:56Z")), Some(json!("2026-01-31T12:34:56Z"))]
    );
    let dataplane = shown.list(Kind::Dataplane).next().unwrap();
    assert_eq!(dataplane.label(OBSERVED_AS_OF), Some("20260131T123456Z"));
    assert_eq!(ends(&two.view()), [None, None], "what is stored stays");
    assert_eq!(ends(&shown_at_one.of(&one.view())), [None, None], "its node sees it");

    let closed =
        json!({ "subscriptions": [{ "id": "1", "connectTime": "2026-01-31T12:00:00Z", "disconnectTime": "2026-01-31T13:00:00Z" }] });
    one.apply(Timestamp(2), [insight("east", closed)]);
    assert_eq!(
        ends(&shown_at_one.of(&one.view()))[1],
        Some(json!("2026-01-31T13:00:00Z")),
        "the zone itself went"
    );
}

const ZONES: [&str; 2] = ["east", "west"];
const NODES: usize = 3;

#[derive(Clone, Debug)]
enum Step {
    /// A zone opens a stream to a node. The other nodes are not told.
    Connect(usize, usize),
    Learn(usize),
    Put(usize, usize, u8, u32),
    Delete(usize, usize, u8),
    /// A node sends its pending updates to another node.
    Send(usize, usize),
    Deliver(usize, usize),
    /// A connection breaks, and the messages in flight are lost. The receiver may or may not notice.
    Cut(usize, usize, bool),
    /// A process is killed and starts with an old checkpoint, or none.
    Restart(usize, bool),
    Checkpoint(usize),
    DeleteZone(usize),
    HearOfDeletion(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let (n, z, k) = (0..NODES, 0..ZONES.len(), 0_u8..4);
    prop_oneof![
        2 => (z.clone(), n.clone()).prop_map(|(z, n)| Step::Connect(z, n)),
        2 => z.clone().prop_map(Step::Learn),
        8 => (n.clone(), z.clone(), k.clone(), any::<u32>()).prop_map(|(n, z, k, v)| Step::Put(n, z, k, v)),
        3 => (n.clone(), z.clone(), k).prop_map(|(n, z, k)| Step::Delete(n, z, k)),
        8 => (n.clone(), n.clone()).prop_map(|(a, b)| Step::Send(a, b)),
        8 => (n.clone(), n.clone()).prop_map(|(a, b)| Step::Deliver(a, b)),
        1 => (n.clone(), n.clone(), any::<bool>()).prop_map(|(a, b, seen)| Step::Cut(a, b, seen)),
        1 => (n.clone(), any::<bool>()).prop_map(|(n, old)| Step::Restart(n, old)),
        1 => n.clone().prop_map(Step::Checkpoint),
        1 => z.prop_map(Step::DeleteZone),
        2 => n.prop_map(Step::HearOfDeletion),
    ]
}

struct Link {
    follower: ReplicationCursor,
    queue: VecDeque<ReplicaUpdate>,
}

struct World {
    nodes: Vec<(ObservedStateStore, Claims)>,
    links: BTreeMap<(usize, usize), Link>,
    checkpoints: Vec<Vec<ReplicaUpdate>>,
    /// For each zone, the index of the node that the zone connected to last.
    truth: BTreeMap<&'static str, usize>,
    clock: u64,
    deleted: BTreeSet<&'static str>,
}

fn id(n: usize) -> u64 {
    u64::try_from(n).unwrap() + 1
}

impl World {
    fn new() -> Self {
        let pairs = (0..NODES).flat_map(|a| (0..NODES).map(move |b| (a, b))).filter(|(a, b)| a != b);
        let link = |(a, b)| {
            let (follower, queue) = (ReplicationCursor::new(id(b)), VecDeque::new());
            ((a, b), Link { follower, queue })
        };
        Self {
            nodes: (0..NODES).map(|n| node(id(n))).collect(),
            links: pairs.map(link).collect(),
            checkpoints: vec![Vec::new(); NODES],
            truth: BTreeMap::new(),
            clock: 0,
            deleted: BTreeSet::new(),
        }
    }

    fn reset(&mut self, a: usize, b: usize) {
        let (follower, queue) = (ReplicationCursor::new(id(b)), VecDeque::new());
        self.links.insert((a, b), Link { follower, queue });
    }

    fn play(&mut self, step: Step) {
        self.clock += 1;
        let now = Timestamp(self.clock);
        match step {
            Step::Connect(z, n) if !self.deleted.contains(ZONES[z]) => {
                self.nodes[n].1.claim(ZONES[z], self.clock);
                self.truth.insert(ZONES[z], n);
                self.nodes[n]
                    .0
                    .apply(now, [put(ZONES[z], "connected", u32::try_from(self.clock).unwrap())]);
            }
            Step::Connect(..) => {}
            Step::Learn(z) => self.learn(ZONES[z]),
            Step::Put(n, z, k, v) => self.nodes[n].0.apply(now, [put(ZONES[z], &k.to_string(), v)]),
            Step::Delete(n, z, k) => self.nodes[n].0.apply(now, [delete(ZONES[z], &k.to_string())]),
            Step::Send(a, b) => {
                if let Some(link) = self.links.get_mut(&(a, b)) {
                    link.queue.extend(link.follower.updates(&self.nodes[a].0.view(), now));
                }
            }
            Step::Deliver(a, b) => self.deliver(a, b),
            Step::Cut(a, b, seen) => {
                if a != b {
                    self.reset(a, b);
                    if seen {
                        self.nodes[b].0.lost(id(a), now);
                    }
                }
            }
            Step::Checkpoint(n) => {
                let view = self.nodes[n].0.view();
                self.checkpoints[n] = view.copies().filter_map(|(zone, _)| view.full(zone, now)).collect();
            }
            Step::Restart(n, old) => {
                self.nodes[n] = node(id(n));
                if old {
                    for update in self.checkpoints[n].clone() {
                        self.nodes[n].0.merge(0, update);
                    }
                }
                self.truth.retain(|_, holder| *holder != n);
                for other in (0..NODES).filter(|o| *o != n) {
                    self.reset(n, other);
                    self.reset(other, n);
                    self.nodes[other].0.lost(id(n), now);
                }
            }
            Step::DeleteZone(z) => {
                self.deleted.insert(ZONES[z]);
                self.truth.remove(ZONES[z]);
            }
            Step::HearOfDeletion(n) => {
                for zone in &self.deleted {
                    self.nodes[n].1.release(zone);
                }
                let deleted = self.deleted.clone();
                self.nodes[n].0.forget(|zone| deleted.contains(zone));
            }
        }
    }

    fn learn(&self, zone: &'static str) {
        for (n, (_, claims)) in self.nodes.iter().enumerate() {
            if self.truth.get(zone) != Some(&n) {
                claims.release(zone);
            }
        }
    }

    fn deliver(&mut self, a: usize, b: usize) {
        let Some(update) = self.links.get_mut(&(a, b)).and_then(|link| link.queue.pop_front()) else {
            return;
        };
        if self.nodes[b].0.merge(id(a), update) == MergeOutcome::Gap {
            self.reset(a, b);
        }
    }

    /// Reopens all connections, tells every node who serves each zone, and delivers all updates.
    fn heal(&mut self) {
        ZONES.iter().for_each(|zone| self.learn(zone));
        (0..NODES).for_each(|n| self.play(Step::HearOfDeletion(n)));
        let pairs: Vec<_> = self.links.keys().copied().collect();
        for (a, b) in &pairs {
            self.reset(*a, *b);
        }
        for _ in 0..6 {
            for (a, b) in &pairs {
                self.play(Step::Send(*a, *b));
                while self.links.get(&(*a, *b)).is_some_and(|link| !link.queue.is_empty()) {
                    self.deliver(*a, *b);
                }
            }
            (0..NODES).for_each(|n| self.play(Step::HearOfDeletion(n)));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]
    #[test]
    fn all_nodes_converge_on_the_newest_stream(script in prop::collection::vec(step(), 1..120)) {
        let mut world = World::new();
        for step in script {
            world.play(step);
        }
        ZONES.iter().for_each(|zone| world.learn(zone));
        // All nodes must converge to the data of the node that the zone connected to last. First write once on that node, so that it takes
        // over as the zone's writer.
        let mut wanted = BTreeMap::new();
        for (zone, n) in world.truth.clone() {
            world.nodes[n].0.apply(Timestamp(world.clock), [put(zone, "last", 1)]);
            wanted.insert(zone, content(&world.nodes[n].0.view(), zone));
        }
        world.heal();
        let views: Vec<ObservedStateView> = world.nodes.iter().map(|(observed, _)| observed.view()).collect();
        for zone in ZONES {
            let first = content(&views[0], zone);
            for view in &views[1..] {
                prop_assert_eq!(&first, &content(view, zone));
                prop_assert_eq!(views[0].copy_of(zone).map(|c| c.at), view.copy_of(zone).map(|c| c.at));
            }
            if let Some(wanted) = wanted.get(zone) {
                prop_assert_eq!(&first, wanted);
            }
            prop_assert!(!world.deleted.contains(zone) || first.is_empty());
        }
        for view in &views {
            let members: usize = ZONES.iter().map(|zone| view.of_zone(zone).count()).sum();
            prop_assert_eq!(members, view.list(Kind::Dataplane).count(), "nothing is left outside the copies");
        }
    }
}

proptest! {
    #[test]
    fn changes_of_a_kind_transform_one_view_into_the_next(first in prop::collection::vec((0..8_u8, 0..3_u32), 0..10), then in prop::collection::vec((0..8_u8, 0..3_u32), 0..10)) {
        let observed = ObservedStateStore::default();
        let play = |script: Vec<(u8, u32)>| {
            let steps = script.into_iter().map(|(name, value)| match value {
                0 => delete("east", &name.to_string()),
                _ => put("east", &name.to_string(), value),
            });
            observed.apply(Timestamp(1), steps.chain([insight("east", json!({}))]));
            observed.view()
        };
        let content = |view: &ObservedStateView| -> BTreeMap<ResourceKey, Arc<Resource>> {
            view.list(Kind::Dataplane).map(|resource| (resource.key.clone(), resource.clone())).collect()
        };
        let (older, newer) = (play(first), play(then));
        let mut led = content(&older);
        for change in newer.changes(&older, Kind::Dataplane) {
            prop_assert_ne!(&change.before, &change.after);
            prop_assert_eq!(led.remove(&change.key), change.before);
            led.extend(change.after.map(|after| (change.key, after)));
        }
        prop_assert_eq!(led, content(&newer));
    }
}

#[test]
fn change_in_one_zone_does_not_recompute_the_others() {
    let (one, claims) = node(1);
    let stream = |end: Option<&str>| json!({"subscriptions": [{"connectTime": "2030-01-01T00:00:00Z", "disconnectTime": end}]});
    let ended = Some("2030-01-02T00:00:00Z");
    for (zone, end) in [("a", None), ("b", ended), ("c", None)] {
        claims.claim(zone, 1);
        one.apply(Timestamp(1), [insight(zone, stream(end)), put(zone, "web", 1)]);
    }
    let mut shown = OfflineAwareViewBuilder::default();
    let mut proxies = || -> Vec<Arc<Resource>> { shown.of(&one.view()).list(Kind::Dataplane).cloned().collect() };
    let offline = |all: &[Arc<Resource>]| -> Vec<bool> { all.iter().map(|proxy| proxy.label(OBSERVED_AS_OF).is_some()).collect() };
    let before = proxies();
    assert_eq!(offline(&before), [false, true, false]);

    one.forget(|zone| zone == "a");
    one.apply(Timestamp(2), [insight("c", stream(ended))]);
    let after = proxies();
    assert_eq!(offline(&after), [true, true]);
    assert!(Arc::ptr_eq(&before[1], &after[0]), "zone b is not worked out again");

    one.apply(Timestamp(3), [insight("b", stream(None))]);
    assert_eq!(offline(&proxies()), [false, true]);
}

#[test]
fn reader_gets_only_the_changed_keys_or_learns_that_they_are_unknown() {
    let claims = Claims::default();
    claims.claim("east", 1);
    for observed in [ObservedStateStore::default(), ObservedStateStore::of_node(1, Arc::new(claims))] {
        let empty = observed.view();
        observed.apply(Timestamp(1), (0..MAX_RECENT).map(|number| put("east", &number.to_string(), 0)));
        let full = observed.view();
        assert_eq!(full.changed_keys(&empty).unwrap().count() as u64, MAX_RECENT);
        let gone = ResourceKey::new(Kind::Dataplane, "default", "east-3").unwrap();
        observed.apply(
            Timestamp(2),
            [put("east", "1", 0), put("east", "2", 7), ObservedStateChange::Delete(gone)],
        );
        let now = observed.view();
        assert_eq!(
            Vec::from_iter(now.changed_keys(&full).unwrap().map(ResourceKey::name)),
            ["east-2", "east-3"]
        );
        assert!(now.changed_keys(&empty).is_none() && full.changed_keys(&now).is_none());
        assert_eq!(now.recent.size() as u64, MAX_RECENT);
    }
}
