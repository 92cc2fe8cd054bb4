//! Passes the orders of an upgrade to the zone's machines and Kubernetes workloads, and collects their states.

use std::{collections::BTreeMap, time::Duration};

use futures::{FutureExt, StreamExt};
use ursa_model::Kind;
use ursa_questions::{
    question::EnvoyRequest,
    upgrade::{ProxyUpgradeCommand, UpgradeState, is_machine, unit_of},
};
use ursa_runtime::lease::{Deadline, within};
use ursa_zone_world::proxy::ProxyId;

use super::ProxyInspector;

/// The admin path at which a sidecar passes an order on to its machine.
const ROUTE: &str = "/ursa/upgrade";
/// Maximum number of machines that are asked at once.
const AT_ONCE: usize = 256;
/// Time in which all units must answer a survey. The global control plane waits a little longer.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(9);
/// Time in which all units must answer an order. It is short, because the rollout's gates wait meanwhile.
const ORDER_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the states of the `wanted` units. Without those, it lists all units that are not up to date.
pub(super) async fn answer(
    zone: &ProxyInspector,
    mesh: &str,
    order: ProxyUpgradeCommand,
    wanted: Option<&[String]>,
) -> Result<BTreeMap<String, UpgradeState>, String> {
    let (order, timeout) = if wanted.is_some() {
        (order, ORDER_TIMEOUT)
    } else {
        (ProxyUpgradeCommand::Look, SURVEY_TIMEOUT)
    };
    let deadline = Deadline::after(timeout);
    let mut asked = Vec::new();
    for (unit, sidecar) in machines(zone, mesh, wanted) {
        asked.push(state_of(zone, sidecar, order, deadline).map(|state| (unit, state)).boxed());
    }
    let machines = futures::stream::iter(asked)
        .buffer_unordered(AT_ONCE)
        .collect::<BTreeMap<_, _>>()
        .boxed();
    let workloads = async {
        let Some(restarts) = &zone.restarts else {
            return Ok(BTreeMap::new());
        };
        let states = within(timeout, restarts.answer(mesh, order, wanted)).await;
        states.map_err(|_| "the cluster's API does not answer".to_owned())?
    };
    let (mut states, workloads) = futures::future::join(machines, workloads).await;
    states.extend(workloads?);
    states.retain(|_, state| wanted.is_some() || *state != UpgradeState::Done);
    Ok(states)
}

/// Returns each wanted machine with a proxy that can be asked, or with the reason why it has none.
fn machines(zone: &ProxyInspector, mesh: &str, wanted: Option<&[String]>) -> BTreeMap<String, Result<ProxyId, &'static str>> {
    const OFFLINE: &str = "none of its proxies is connected";
    let (view, connected) = (zone.views.borrow().clone(), zone.connections.now());
    let named = wanted.into_iter().flatten().filter(|unit| is_machine(unit));
    let mut machines: BTreeMap<_, _> = named.map(|unit| (unit.clone(), Err(OFFLINE))).collect();
    for dataplane in view.list_in(Kind::Dataplane, mesh) {
        let (unit, proxy) = (unit_of(dataplane), ProxyId::new(mesh, dataplane.name()));
        if !is_machine(&unit) || (wanted.is_some() && !machines.contains_key(&unit)) {
            continue;
        }
        let best = machines.entry(unit).or_insert(Err(OFFLINE));
        match connected.get(&proxy).map(|connection| connection.new.peer.instance.is_some()) {
            Some(true) if best.is_err() => *best = Ok(proxy),
            Some(false) if best.is_err() => *best = Err("it runs kuma-dp, which Ursa does not upgrade"),
            _ => {}
        }
    }
    machines
}

async fn state_of(
    zone: &ProxyInspector,
    sidecar: Result<ProxyId, &'static str>,
    order: ProxyUpgradeCommand,
    deadline: Deadline,
) -> UpgradeState {
    let state = match sidecar {
        Ok(proxy) => within(deadline.remaining(), ask(zone, &proxy, order)).await.ok(),
        Err(why) => Some(UpgradeState::Blocked(why.to_owned())),
    };
    state.unwrap_or_else(|| UpgradeState::Blocked("its sidecar does not answer".to_owned()))
}

async fn ask(zone: &ProxyInspector, proxy: &ProxyId, order: ProxyUpgradeCommand) -> UpgradeState {
    let request = EnvoyRequest {
        method: "POST".to_owned(),
        path: format!("{ROUTE}?{order}"),
    };
    let answer = match zone.desk.ask(proxy, request).await {
        Ok(answer) => answer,
        Err(why) => return UpgradeState::Blocked(why.to_string()),
    };
    match (serde_json::from_slice(&answer), order) {
        (Ok(UpgradeState::Unstaged(version)), ProxyUpgradeCommand::Look) if version == env!("CARGO_PKG_VERSION") => UpgradeState::Done,
        (Ok(UpgradeState::Unstaged(version)), _) => {
            UpgradeState::Blocked(format!("it runs {version}, and has no staged bundle: run `ursactl vm stage` there"))
        }
        (Ok(state), _) => state,
        (Err(_), _) => UpgradeState::Blocked("its installer gave no answer: see `journalctl -t ursa-upgrade` there".to_owned()),
    }
}
