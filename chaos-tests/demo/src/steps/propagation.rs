//! Step 4: measures how fast a change takes effect. 200 changes alternate between a permission (effect in west) and a route (effect in
//! east).
//!
//! Each change is timed from sending the PUT until it is (a) committed, (b) stored by the zone, (c) acknowledged by Envoy, and (d) visible
//! in a response. Time (d) is measured both on new connections and on one connection that stays open. Probes send a request every
//! millisecond, from before the PUT until a response shows the new rule.
//!
//! A response shows which of the two policies affected it: the route selects the zone, and only zone west ever denies a call.
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use serde_json::Value;
use tokio::time::Instant;
use ursa_harness::client::{ConnectionMode, TestHttpClient, TimedResponse};
use ursa_harness::mesh::programs::path_of;
use ursa_harness::mesh::topology::{DemoProxy, DemoZone};
use ursa_harness::mesh::{DemoMesh, WAIT_TIMEOUT, describe, echo_reply};
use ursa_harness::processes::stages::PropagationLogReader;
use ursa_harness::report::TimingRow;
use ursa_harness::times::DurationHistogram;
use ursa_harness::traffic::RequestTemplate;
use ursa_harness::traffic::switch::{ObservedPolicyVersion, PolicySwitchOutcome, PolicySwitchProbe};

/// A change without an effect after this time counts as lost.
const DEADLINE: Duration = Duration::from_secs(30);

/// Where a response came from: the backend in east, the backend in west, or a denial in west.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum From {
    East,
    West,
    WestDenied,
}

fn origin(answer: &TimedResponse) -> Result<From, String> {
    if answer.status == http::StatusCode::FORBIDDEN {
        return Ok(From::WestDenied);
    }
    match echo_reply(answer)?.zone.as_str() {
        "east" => Ok(From::East),
        "west" => Ok(From::West),
        _ => Err(describe(answer)),
    }
}

/// A policy that the step switches back and forth between two versions.
struct Toggle {
    name: &'static str,
    /// The two versions of the policy. They are sent in turn, starting with index 0.
    forms: [Value; 2],
    path: String,
    /// Maps the source of a response to the index of the policy version that produced it, or to `None` if neither did.
    form_of: fn(From) -> Option<usize>,
    template: RequestTemplate,
    zone: DemoZone,
    proxy: DemoProxy,
    times: Measured,
}

#[derive(Default)]
struct Measured {
    answered: DurationHistogram,
    committed: DurationHistogram,
    stored: DurationHistogram,
    acked: DurationHistogram,
    new: DurationHistogram,
    kept: DurationHistogram,
}

/// The probes' totals over all changes: stale responses, failed requests, and the latencies of single requests.
#[derive(Default)]
struct Totals {
    old_after_new: u64,
    wrong: Vec<String>,
    one_new: DurationHistogram,
    one_kept: DurationHistogram,
}

/// Makes the changes, and reports their propagation times.
///
/// # Errors
/// If a change is refused, or does not take effect at all.
pub async fn run(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.report.step(&format!(
        "4. Propagation: {} changes, from PUT to the first request under the new rule",
        demo.changes
    ));
    let mut toggles = prepare(demo).await?;
    // The PUTs go to the nodes in turn. The receiving node's `/stages` endpoint shows when a change was committed.
    let nodes = demo.nodes()?;
    let mut committed: Vec<PropagationLogReader> = demo
        .topology
        .globals
        .iter()
        .map(|g| PropagationLogReader::new(demo.diagnostics(g.ip)))
        .collect();
    let mut zones: Vec<(String, PropagationLogReader)> = demo
        .topology
        .zones
        .iter()
        .map(|z| (z.name.clone(), PropagationLogReader::new(demo.diagnostics(z.ip))))
        .collect();
    let (mut new, mut kept, mut totals) = (
        PolicySwitchProbe::new(ConnectionMode::NewConnection),
        PolicySwitchProbe::new(ConnectionMode::KeptAlive),
        Totals::default(),
    );
    let start = Instant::now();
    for change in 0..demo.changes {
        let (which, form) = ((change % 2) as usize, (change / 2 % 2) as usize);
        let toggle = &mut toggles[which];
        let zone = &mut zones
            .iter_mut()
            .find(|(name, _)| *name == toggle.zone.name)
            .context("a zone without stages")?
            .1;
        let node = change as usize % nodes.len();
        one(
            &nodes[node],
            toggle,
            form,
            [&mut committed[node], zone],
            [&mut new, &mut kept],
            &mut totals,
        )
        .await
        .with_context(|| format!("change {} of {}: {} to form {form}", change + 1, demo.changes, toggle.name))?;
    }
    demo.report.did(&format!("{} changes", demo.changes), start.elapsed());
    conclude(demo, &toggles, &totals, kept.connections());
    restore(demo, &nodes[0]).await
}

/// Creates a separate permission for each zone, so that west can be denied while east is allowed.
async fn prepare(demo: &mut DemoMesh) -> anyhow::Result<[Toggle; 2]> {
    demo.apply("propagation/permission-east.yaml").await?;
    demo.apply("propagation/permission-west-allow.yaml").await?;
    let resource = |file: &str| demo.places.resource(file);
    let permission = [
        resource("propagation/permission-west-deny.yaml")?,
        resource("propagation/permission-west-allow.yaml")?,
    ];
    let route = [
        resource("propagation/route-a-east.yaml")?,
        resource("propagation/route-a-west.yaml")?,
    ];
    let (east, west) = (demo.topology.zone("east").clone(), demo.topology.zone("west").clone());
    let toggles = [
        Toggle {
            name: "MeshTrafficPermission, effect in west",
            path: path_of(&permission[0])?,
            forms: permission,
            form_of: |from| match from {
                From::WestDenied => Some(0),
                From::West => Some(1),
                From::East => None,
            },
            template: demo.call(),
            zone: west,
            proxy: demo.topology.proxy("backend-west").clone(),
            times: Measured::default(),
        },
        Toggle {
            name: "MeshHTTPRoute by header, effect in east",
            path: path_of(&route[0])?,
            forms: route,
            form_of: |from| Some(usize::from(from != From::East)),
            template: demo.call().with("x-version", "a"),
            zone: east,
            proxy: demo.topology.proxy("frontend-east").clone(),
            times: Measured::default(),
        },
    ];
    demo.apply("propagation/route-a-west.yaml").await?;
    // The permission for both zones is deleted last, so that no call is denied in between.
    demo.global()?
        .delete("/meshes/default/meshtrafficpermissions/allow-frontend")
        .await?
        .success()?;
    let side = |answer: &TimedResponse| match origin(answer) {
        Ok(From::West) => ObservedPolicyVersion::New,
        _ => ObservedPolicyVersion::Old,
    };
    PolicySwitchProbe::new(ConnectionMode::NewConnection)
        .watch(&toggles[1].template, Instant::now(), WAIT_TIMEOUT, side)
        .await
        .context("the initial rules take effect")?;
    Ok(toggles)
}

/// Makes one change and measures its times.
async fn one(
    global: &TestHttpClient,
    toggle: &mut Toggle,
    form: usize,
    [committed, zone]: [&mut PropagationLogReader; 2],
    [new, kept]: [&mut PolicySwitchProbe; 2],
    totals: &mut Totals,
) -> anyhow::Result<()> {
    committed.skip().await?;
    zone.skip().await?;
    let form_of = toggle.form_of;
    let side = |answer: &TimedResponse| match origin(answer) {
        Err(why) => ObservedPolicyVersion::Wrong(why),
        Ok(from) => match form_of(from) {
            Some(seen) if seen == form => ObservedPolicyVersion::New,
            Some(_) => ObservedPolicyVersion::Old,
            None => ObservedPolicyVersion::Wrong(format!("an answer from {from:?}")),
        },
    };
    let sent_unix = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let sent = Instant::now();
    let (answer, new_seen, kept_seen) = tokio::join!(
        global.put(&toggle.path, &toggle.forms[form]),
        new.watch(&toggle.template, sent, DEADLINE, side),
        kept.watch(&toggle.template, sent, DEADLINE, side),
    );
    let answer = answer?.success()?;
    let revision = answer.revision().context("the answer to a PUT has no revision")?;
    let (new_seen, kept_seen) = (
        new_seen.context("on new connections")?,
        kept_seen.context("on the kept connection")?,
    );
    let times = &mut toggle.times;
    times.answered.record(answer.received.duration_since(sent));
    times.new.record(new_seen.first_new);
    times.kept.record(kept_seen.first_new);
    totals.add(new_seen, kept_seen);

    let proxy = toggle.proxy.id();
    let since = |unix_ns: u64| Duration::from_nanos(unix_ns).saturating_sub(sent_unix);
    let at = committed
        .first("stage committed", WAIT_TIMEOUT, |e| {
            e.stage == "committed" && e.revision == revision
        })
        .await?;
    times.committed.record(since(at.at_unix_ns));
    let at = zone
        .first("stage stored", WAIT_TIMEOUT, |e| e.stage == "stored" && e.revision >= revision)
        .await?;
    times.stored.record(since(at.at_unix_ns));
    let at = zone
        .first("stage acked", WAIT_TIMEOUT, |e| {
            e.stage == "acked" && e.revision >= revision && e.subject.contains(&proxy)
        })
        .await?;
    times.acked.record(since(at.at_unix_ns));
    Ok(())
}

impl Totals {
    fn add(&mut self, new: PolicySwitchOutcome, kept: PolicySwitchOutcome) {
        self.old_after_new += new.old_after_new + kept.old_after_new;
        new.requests.iter().for_each(|time| self.one_new.record(*time));
        kept.requests.iter().for_each(|time| self.one_kept.record(*time));
        self.wrong.extend(new.wrong);
        self.wrong.extend(kept.wrong);
    }
}

fn conclude(demo: &mut DemoMesh, toggles: &[Toggle], totals: &Totals, kept_connections: u64) {
    let row = |group: &str, name: &str, times: &DurationHistogram| TimingRow {
        group: group.into(),
        name: name.into(),
        times: times.clone(),
    };
    let mut rows = Vec::new();
    for Toggle { name, times, .. } in toggles {
        rows.extend([
            row(name, "(a) PUT answered", &times.answered),
            row(name, "(a) committed", &times.committed),
            row(name, "(b) stored by the zone", &times.stored),
            row(name, "(c) ACKed by Envoy", &times.acked),
            row(name, "(d) first request, new connection", &times.new),
            row(name, "(d) first request, kept connection", &times.kept),
        ]);
    }
    let (mut all_new, mut all_kept) = (DurationHistogram::default(), DurationHistogram::default());
    for toggle in toggles {
        all_new.add(&toggle.times.new);
        all_kept.add(&toggle.times.kept);
    }
    let both = "both kinds of change";
    rows.extend([
        row(both, "(d) first request, new connection", &all_new),
        row(both, "(d) first request, kept connection", &all_kept),
    ]);
    let one = "for comparison: a single probe request";
    rows.extend([
        row(one, "on a new connection", &totals.one_new),
        row(one, "on the kept connection", &totals.one_kept),
    ]);
    demo.report.times(rows);

    let first = totals.wrong.first().map(|w| format!("; the first: {w}")).unwrap_or_default();
    let all = totals.one_new.count() + totals.one_kept.count();
    demo.report.check(
        "no request fails while the rules change",
        totals.wrong.is_empty(),
        format!("{} of {all}{first}", totals.wrong.len()),
    );
    demo.report.fact(
        "answers under the old rule after the first under the new one",
        totals.old_after_new.to_string(),
    );
    demo.report
        .fact("connections opened by the keep-alive probe", kept_connections.to_string());
}

/// Restores the permission and the route that earlier steps of the demo applied, for users who try the demo afterwards.
async fn restore(demo: &mut DemoMesh, global: &TestHttpClient) -> anyhow::Result<()> {
    demo.apply("allow-frontend.yaml").await?;
    for name in ["allow-frontend-east", "allow-frontend-west"] {
        global
            .delete(&format!("/meshes/default/meshtrafficpermissions/{name}"))
            .await?
            .success()?;
    }
    demo.apply("mesh-http-route-90-10.yaml").await?;
    let side = |answer: &TimedResponse| {
        if origin(answer) == Ok(From::West) {
            ObservedPolicyVersion::New
        } else {
            ObservedPolicyVersion::Old
        }
    };
    PolicySwitchProbe::new(ConnectionMode::NewConnection)
        .watch(&demo.call(), Instant::now(), WAIT_TIMEOUT, side)
        .await
        .context("the rules of step 3 are back")?;
    Ok(())
}
