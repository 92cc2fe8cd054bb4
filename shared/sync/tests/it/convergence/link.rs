//! A sender, a receiver, and the connection between them.

use super::*;

/// The expected content of the receiver. `good` has the labels and spec of each resource that it must store. `bad` has the keys of the
/// resources that it must reject.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExpectedContent {
    pub good: BTreeMap<ResourceKey, (Labels, Value)>,
    pub bad: BTreeSet<ResourceKey>,
}

pub struct SyncLink {
    pub way: SyncDirection,
    pub progress: bool,
    pub source: InMemoryResourceStores,
    pub target: InMemoryResourceStores,
    pub distributor: KdsSnapshotBuilder,
    pub sender: KdsSender,
    pub receiver: KdsReceiver,
    pub fed: Option<KdsSnapshot>,
    /// Content of each revision that was given to the sender.
    pub told: BTreeMap<u64, ExpectedContent>,
    pub to_receiver: VecDeque<DeltaDiscoveryResponse>,
    pub to_sender: VecDeque<DeltaDiscoveryRequest>,
    pub storing: Option<KdsReceivedBatch>,
    pub first: BTreeSet<String>,
    pub known: Option<GlobalRevision>,
    pub closed: bool,
    pub refusals: usize,
    /// Whether the test has changed the receiver's store directly, so that the digests of sender and receiver may differ.
    pub corrupted: bool,
    /// Whether the stream has resumed, so that its first responses are changes instead of complete sets.
    pub resumed: bool,
    pub rollouts: rollout::ScriptedRollouts,
}

pub fn class(way: SyncDirection) -> KdsPeerClass {
    match way {
        SyncDirection::Down => KdsPeerClass::ToZones {
            hash_suffix: true,
            line: ReleaseLine::OURS,
        },
        SyncDirection::Up => KdsPeerClass::ToGlobal {
            zone: "east".parse().unwrap(),
        },
    }
}

/// Describes the receiving peer for a direction of sync. If `progress` is false, the peer has the features of stock Kuma.
pub fn recipient(way: SyncDirection, progress: bool) -> SyncRecipient {
    let stock = KdsPeerFeatures::HASH_SUFFIX
        .with(KdsPeerFeatures::HG_MZ_SELECTOR)
        .with(KdsPeerFeatures::PRODUCER_POLICY_FLOW);
    match way {
        SyncDirection::Down => SyncRecipient {
            zone: Some("east".into()),
            features: if progress { KdsPeerFeatures::OURS_IN_NODE } else { stock },
        },
        SyncDirection::Up => SyncRecipient::default(),
    }
}

pub fn machines(way: SyncDirection, progress: bool, known: Option<GlobalRevision>) -> (KdsSender, KdsReceiver) {
    let kinds: Vec<Kind> = class(way).kinds().collect();
    let site = match way {
        SyncDirection::Down => KdsReceiverRole::Zone,
        SyncDirection::Up => KdsReceiverRole::Global {
            zone: "east".parse().unwrap(),
            prefix_names: false,
        },
    };
    let sender = sender::KdsSenderConfig {
        identifier: "x".into(),
        recipient: recipient(way, progress),
        kinds: kinds.iter().copied().collect(),
        announce_idle: way == SyncDirection::Down,
        // This size is small enough that a set of a few resources is split.
        chunk_bytes: 700,
        stock_bytes: STOCK_BYTES,
    };
    let receiver = receiver::KdsReceiverConfig {
        site,
        identity: LocalNodeInfo {
            zone: "east".into(),
            ..LocalNodeInfo::default()
        },
        kinds,
        progress,
        known,
    };
    let mut sender = KdsSender::new(sender);
    sender.pace();
    (sender, KdsReceiver::new(receiver))
}

impl SyncLink {
    pub fn new(way: SyncDirection, progress: bool) -> Self {
        let (source_role, target_role) = match way {
            SyncDirection::Down => (ControlPlaneRole::Global, ControlPlaneRole::Zone),
            SyncDirection::Up => (ControlPlaneRole::Zone, ControlPlaneRole::Global),
        };
        let source = InMemoryResourceStores::new(source_role, SOURCE_HISTORY);
        let target = InMemoryResourceStores::new(target_role, 0xb);
        for zone in ["east", "west", "north"] {
            for memory in [&source, &target] {
                memory.put(WritingControlPlane::Global, Kind::Zone, "", zone, json!({"enabled": true}));
            }
        }
        let (sender, receiver) = machines(way, progress, None);
        let mut link = Self {
            way,
            progress,
            source,
            target,
            distributor: KdsSnapshotBuilder::new(class(way)),
            sender,
            receiver,
            fed: None,
            told: BTreeMap::new(),
            to_receiver: VecDeque::new(),
            to_sender: VecDeque::new(),
            storing: None,
            first: BTreeSet::new(),
            known: None,
            closed: false,
            refusals: 0,
            corrupted: false,
            resumed: false,
            rollouts: rollout::ScriptedRollouts::default(),
        };
        link.receive(receiver::KdsReceiverEvent::Start);
        link
    }

    pub fn step(&mut self, step: &ScriptStep) {
        match *step {
            ScriptStep::Put(n, variant) => {
                let (key, labels, spec) = slot(self.way, n, variant);
                if key.kind() == Kind::DataplaneInsight {
                    self.source.observed.apply(
                        Timestamp(1),
                        [ObservedStateChange::Put {
                            key,
                            labels,
                            spec: spec.into(),
                            status: None,
                            owner: None,
                        }],
                    );
                } else {
                    self.source.put_with(key, labels, spec);
                }
            }
            ScriptStep::Delete(n) => {
                let (key, ..) = slot(self.way, n, 0);
                self.source.observed.apply(Timestamp(1), [ObservedStateChange::Delete(key.clone())]);
                self.source.ops(vec![ursa_state::WriteOp::delete(key)]);
            }
            ScriptStep::Advance | ScriptStep::Abort if self.way == SyncDirection::Up => {}
            ScriptStep::Advance => self.rollouts.advance(&self.source),
            ScriptStep::Abort => self.rollouts.abort(&self.source),
            ScriptStep::Switch(on) => self
                .source
                .put(WritingControlPlane::Global, Kind::Zone, "", "west", json!({"enabled": on})),
            ScriptStep::Local(n) => {
                let origin = if self.way == SyncDirection::Down { "zone" } else { "global" };
                let labels = labels_of(&[(ORIGIN, origin)]);
                self.target.put_with(
                    key(Kind::MeshTrafficPermission, "default", &format!("local-{n}")),
                    labels,
                    json!({"rules": []}),
                );
            }
            ScriptStep::Feed => self.feed(),
            ScriptStep::Down(n) => (0..n).for_each(|_| self.deliver_down()),
            ScriptStep::Up(n) => (0..n).for_each(|_| self.deliver_up()),
            ScriptStep::Stored => self.stored(),
            ScriptStep::Failed => {
                if self.storing.take().is_some() {
                    self.receive(receiver::KdsReceiverEvent::Failed("as the script says".into()));
                }
            }
            ScriptStep::Retry => self.send(sender::KdsSenderEvent::Retry),
            ScriptStep::Grace => {
                let deletions = self
                    .receiver
                    .deletions()
                    .values()
                    .flat_map(|deletions| deletions.keys.iter().cloned())
                    .collect();
                self.receive(receiver::KdsReceiverEvent::GraceOver(deletions));
            }
            ScriptStep::Heartbeat => self.send(sender::KdsSenderEvent::Heartbeat),
            ScriptStep::Corrupt(n, gone) => self.corrupt(n, gone),
            ScriptStep::Break { stored } => self.reconnect(stored),
        }
        if self.closed {
            self.reconnect(true);
        }
    }

    /// Corrupts a resource at the receiver. Does nothing for stock peers, which would not notice the difference.
    pub fn corrupt(&mut self, n: usize, gone: bool) {
        let deletions = self.held_by_target();
        let covered: Vec<_> = deletions.into_iter().filter(|(key, _)| is_covered(key.kind())).collect();
        if !self.progress || covered.is_empty() {
            return;
        }
        let (key, (mut labels, spec)) = covered[n % covered.len()].clone();
        self.corrupted = true;
        if gone {
            self.target.ops(vec![ursa_state::WriteOp::delete(key)]);
        } else {
            labels.insert("corrupt".into(), "yes".into());
            self.target.put_with(key, labels, spec);
        }
    }

    pub fn reconnect(&mut self, stored: bool) {
        if stored {
            self.stored();
        }
        let before = self.held_by_target();
        self.storing = None;
        self.to_receiver.clear();
        self.to_sender.clear();
        self.first.clear();
        self.fed = None;
        self.closed = false;
        self.resumed = false;
        (self.sender, self.receiver) = machines(self.way, self.progress, self.known);
        self.try_to_resume();
        self.receive(receiver::KdsReceiverEvent::Start);
        assert_eq!(before, self.held_by_target(), "the end of a stream deletes nothing");
    }

    /// Does what the global does with the resume header of a zone.
    pub fn try_to_resume(&mut self) {
        let (SyncDirection::Down, true, Some(at)) = (self.way, self.progress, self.target.view().global()) else {
            return;
        };
        let mut tally = StoredResourceDigests::new(KdsReceiverRole::Zone);
        tally.update(&self.target.catalog());
        let claimed = tally.total(class(self.way).kinds());
        // Use a new distributor, like a node that has only seen the newest state.
        let mut distributor = KdsSnapshotBuilder::new(class(self.way));
        distributor.update(self.source.catalog());
        let Some(shown) = distributor.at(at, 1000) else { return };
        let recipient = recipient(self.way, self.progress);
        let shown = shown.seen_by(&recipient);
        let class = class(self.way);
        let mut sums = class.kinds().filter(|k| is_covered(*k)).map(|k| shown.sum(k, &recipient));
        let sum = sums.try_fold(0_u128, |total, sum| Some(total.wrapping_add(sum?)));
        if sum == Some(claimed) {
            let have = self.held_by_target();
            let expected = self.expected(&shown);
            assert_eq!(have, expected.good, "equal sums are equal content");
            self.sender.resume(shown);
            self.resumed = true;
        }
    }

    pub fn feed(&mut self) {
        let content = self.distributor.update(self.source.catalog());
        // The distributor that was updated step by step must equal a new one.
        let fresh = KdsSnapshotBuilder::new(class(self.way)).update(self.source.catalog());
        for kind in class(self.way).kinds() {
            let facts = |d: &KdsSnapshot| {
                d.of_kind(kind)
                    .map(|(_, e)| (e.name.clone(), e.version.clone(), e.source.clone(), e.needs))
                    .collect::<Vec<_>>()
            };
            assert_eq!(facts(&content), facts(&fresh), "{kind} is up to date");
        }
        let expected = self.expected(&content);
        self.told.insert(content.at().revision, expected);
        self.fed = Some(content.seen_by(&recipient(self.way, self.progress)));
        self.send(sender::KdsSenderEvent::Content(content));
    }

    pub fn send(&mut self, event: sender::KdsSenderEvent) {
        for action in self.sender.handle(event) {
            match action {
                sender::KdsSenderAction::Send(message) => {
                    self.check_sent(&message);
                    self.to_receiver.push_back(message);
                }
                sender::KdsSenderAction::Report(sender::KdsSenderReport::Nacked { .. }) => self.refusals += 1,
                sender::KdsSenderAction::Report(_) => {}
            }
        }
        for kind in ALL {
            // Upper bound for the number of unacknowledged responses. Each round of sending has at most one response for each test
            // resource.
            let bound = if self.progress { SLOTS * (2 * MAX_ROUNDS + 2) } else { 1 };
            assert!(
                self.sender.unanswered(*kind) <= bound,
                "{kind}: {} unanswered",
                self.sender.unanswered(*kind)
            );
        }
    }

    /// Nothing is sent before there is content, and the first response of a type is the complete set or its first part.
    pub fn check_sent(&mut self, message: &DeltaDiscoveryResponse) {
        let content = self.fed.as_ref().expect("nothing is sent before there is content");
        let Ok(kind) = message.type_url.parse::<Kind>() else { return };
        if self.first.insert(message.type_url.clone()) && !self.resumed {
            let recipient = recipient(self.way, self.progress);
            let all: Vec<&str> = content
                .of_kind(kind)
                .filter(|(_, e)| recipient.sees(e))
                .map(|(_, e)| e.name.as_ref())
                .collect();
            let sent: Vec<&str> = message.resources.iter().map(|r| r.name.as_str()).collect();
            let whole = if self.progress { all.starts_with(&sent) } else { sent == all };
            assert!(whole, "the first response of {kind} is complete: {sent:?} of {all:?}");
        }
    }

    pub fn deliver_down(&mut self) {
        if self.receiver.has_room()
            && let Some(message) = self.to_receiver.pop_front()
        {
            self.receive(receiver::KdsReceiverEvent::Response(message));
        }
        if self.to_receiver.is_empty() {
            self.send(sender::KdsSenderEvent::Room);
        }
    }

    pub fn deliver_up(&mut self) {
        if let Some(message) = self.to_sender.pop_front() {
            self.send(sender::KdsSenderEvent::Request(message));
        }
    }

    pub fn receive(&mut self, event: receiver::KdsReceiverEvent) {
        for action in self.receiver.handle(event, &self.target.catalog()) {
            match action {
                receiver::KdsReceiverAction::Send(mut message) => {
                    assert!(message.node.is_some(), "every request carries a node");
                    if !self.progress {
                        message.node = Some(LocalNodeInfo::default().bare_node());
                    }
                    self.to_sender.push_back(message);
                }
                receiver::KdsReceiverAction::Apply(batch) => assert!(self.storing.replace(*batch).is_none(), "one batch at a time"),
                receiver::KdsReceiverAction::Report(report) => {
                    assert!(
                        self.corrupted || !matches!(report, receiver::KdsReceiverReport::Differs { .. }),
                        "{report:?}: nothing differs unless somebody meddles"
                    );
                }
                receiver::KdsReceiverAction::Close(receiver::StreamCloseReason::Store(_)) => self.closed = true,
                receiver::KdsReceiverAction::Close(close) => panic!("{close}"),
            }
        }
    }

    pub fn stored(&mut self) {
        let Some(batch) = self.storing.take() else { return };
        let mut refused = Vec::new();
        if !batch.ops.is_empty() || batch.global.is_some() {
            let ops = &batch.ops;
            let applied = self.target.change(each(ops.clone(), batch.global));
            for (op, result) in ops.iter().zip(&applied.results) {
                if let WriteOpResult::Refused(why) = result {
                    refused.push((op.key().clone(), why.to_string()));
                }
            }
        }
        self.target.observed.apply(Timestamp(1), batch.observations.clone());
        if self.progress && !self.corrupted {
            rollout::check_whole(&self.target);
        }
        assert!(
            batch.peer.is_some() == self.progress,
            "with a peer that sends markers, a batch ends at a marker"
        );
        if let Some(at) = batch.peer {
            self.check_claim(at, &refused);
            self.known = Some(if self.way == SyncDirection::Down {
                at
            } else {
                GlobalRevision {
                    history: at.history,
                    revision: 0,
                }
            });
            if self.way == SyncDirection::Down {
                assert_eq!(self.target.view().global(), Some(at));
            }
        }
        self.receive(receiver::KdsReceiverEvent::Stored { refused });
    }

    /// Checks that the receiver's store has exactly the content of the revision that the receiver acknowledges.
    pub fn check_claim(&self, at: GlobalRevision, refused: &[(ResourceKey, String)]) {
        if self.corrupted {
            return;
        }
        assert_eq!(at.history, HistoryId(SOURCE_HISTORY));
        let told = self
            .told
            .get(&at.revision)
            .unwrap_or_else(|| panic!("revision {} was never told", at.revision));
        let but = |key: &ResourceKey| told.bad.contains(key) || refused.iter().any(|(k, _)| k == key);
        let mut have = self.held_by_target();
        have.retain(|key, _| !but(key));
        let mut want = told.good.clone();
        want.retain(|key, _| !but(key));
        // The observed tier has no revisions: its content may be newer than the revision.
        let durable = |all: &mut BTreeMap<ResourceKey, (Labels, Value)>| all.retain(|key, _| key.kind() != Kind::DataplaneInsight);
        durable(&mut have);
        durable(&mut want);
        assert_eq!(have, want, "revision {} is claimed", at.revision);
    }

    /// The content that the receiver should have after it has processed this distribution.
    pub fn expected(&self, content: &KdsSnapshot) -> ExpectedContent {
        let mut out = ExpectedContent::default();
        let recipient = recipient(self.way, self.progress);
        let content = content.seen_by(&recipient);
        for kind in class(self.way).kinds() {
            for (_, entry) in content.of_kind(kind).filter(|(_, e)| recipient.sees(e)) {
                match wire::decode(kind, wire::RESOURCE_TYPE_URL, &entry.bytes) {
                    Ok(incoming) => {
                        out.good.insert(incoming.key, (incoming.labels, incoming.spec));
                    }
                    Err(wire::Error::Invalid { key, .. }) => {
                        out.bad.insert(key);
                    }
                    Err(err) => panic!("{err}"),
                }
            }
        }
        out
    }

    /// Returns the resources in the receiver's store that came from the sender.
    pub fn held_by_target(&self) -> BTreeMap<ResourceKey, (Labels, Value)> {
        let catalog = self.target.catalog();
        let mut out = BTreeMap::new();
        for kind in class(self.way).kinds() {
            for resource in catalog.list(kind) {
                let theirs = match self.way {
                    SyncDirection::Down => !kind.descriptor().flags.provided_by_zone() || resource.label(ORIGIN) != Some("zone"),
                    SyncDirection::Up => resource.label(ORIGIN) == Some("zone"),
                };
                if theirs {
                    out.insert(resource.key.clone(), (resource.labels.clone(), resource.spec.to_value()));
                }
            }
        }
        out
    }

    /// Delivers all messages and completes all writes, until nothing changes.
    pub fn settle(&mut self) {
        for _ in 0..10_000 {
            let sequence = self.fed.as_ref().map(KdsSnapshot::sequence);
            self.feed();
            while self.receiver.has_room() && !self.to_receiver.is_empty() {
                self.deliver_down();
            }
            while !self.to_sender.is_empty() {
                self.deliver_up();
            }
            self.stored();
            if self.closed {
                self.reconnect(true);
            }
            let quiet = self.to_receiver.is_empty() && self.to_sender.is_empty() && self.storing.is_none();
            if quiet && sequence == self.fed.as_ref().map(KdsSnapshot::sequence) {
                return;
            }
        }
        panic!("it does not settle");
    }
}
