//! Streams the single calls to a service, or their sums, as server-sent events ([`ursa_traffic::tap`]).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::body::Bytes;
use serde::de::{
    Deserialize as _,
    value::{self, StrDeserializer},
};
use tokio::time::Instant;
use ursa_model::{Kind, Kri, Resource, kind::access_role::AccessVerb, labels, read::nearest, relay};
use ursa_questions::{question::DiagnosticQueryHandler, survey::ZoneReplies};
use ursa_runtime::heartbeat::{self, Ticker};
use ursa_traffic::{
    call_log::MAX_PATH,
    outcome::PASSTHROUGH,
    picture::ListOptions,
    tap::{
        self, INGRESS_OF, MAX_CALLS, TapRequest, TapUpdate, ZoneTappedCalls,
        top::{MAX_WINDOW, TapAggregator, TapGroupBy},
    },
};

use super::{evidence::no_proxies, traffic};
use crate::access::audit;
use crate::base::{EVENT_STREAM, Error, HandlerResult, forward, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};
use crate::streaming::follow::{Follower, Permission, Source, WhyEnded};

const TITLE: &str = "Could not tap the service";
/// Interval at which the zones are asked.
const PERIOD: Duration = Duration::from_secs(1);

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Inspect"]
        /// The single calls to a service, or their sums: those of three seconds, or with `follow` a stream
        GET "/meshes/{mesh}/_tap/{name}" => get, OnService(AccessVerb::Tap), media: [EVENT_STREAM], query: [
            flag("follow", "Keep the connection open, and send a message each second"),
            text("from", "Only calls from this workload or proxy"), text("path", "Only requests whose path begins so"),
            flag("failed", "Only failed and refused calls"), text("by", "Sum the calls up by `path`, `instance` or `caller`"),
            text("window", "With `by`: the period of the sums, at most 2m"), text("sort", "With `by`: `worst`, `calls` or `slowest`"), SIZE,
        ];
    }
}

async fn get(call: RequestContext) -> HandlerResult<TapUpdate> {
    let (request, top) = (request(&call)?, top(&call)?);
    let follows = call.query.flag("follow")?;
    let backend = &call.api().backend;
    let (zones, (_, tasks)) = backend.respondent().zip(backend.views()).ok_or_else(no_proxies)?;
    let place = call.shared.taps.clone().try_acquire_owned();
    let place = place.map_err(|_| Error::try_later("too many taps run at this node: end one, or ask another node"))?;
    let mut tapped = Tapped {
        _audit: audit::Tap::start(&call.caller, &request, &call.api().events),
        ticker: heartbeat::every(PERIOD, &tasks.cancel_token()),
        began: Instant::now(),
        is_due: true,
        is_sample: false,
        zones,
        request,
        top,
    };
    if !follows {
        let mut update = tapped.ask().await;
        for _ in 0..3 {
            tapped.ticker.tick().await;
            let earlier = std::mem::replace(&mut update, tapped.ask().await);
            update.calls.splice(0..0, earlier.calls);
            update.notes = Vec::from_iter(BTreeSet::from_iter(earlier.notes.into_iter().chain(update.notes)));
        }
        return ok(&update);
    }
    let follower = Follower {
        permission: Permission {
            needs: Some((AccessVerb::Tap, Kind::MeshService)),
            name: call.param("name").to_owned(),
            ..Permission::of(&call, None)
        },
        place,
        tasks,
        ending: call.ending.clone(),
        content_type: EVENT_STREAM,
    };
    forward(follower.respond(tapped))
}

fn request(call: &RequestContext) -> Result<TapRequest, Error> {
    let (mesh, service, from, path) = (call.mesh()?, call.param("name"), call.query.first("from"), call.query.first("path"));
    if path.len() > MAX_PATH || path.contains(['?', ';', '#']) || !(path.is_empty() || path.starts_with('/')) {
        let rule = format!("must begin with a slash, have no query, `;` or `#`, and have at most {MAX_PATH} bytes");
        return Err(Error::invalid_field(TITLE, "path", rule));
    }
    if service != PASSTHROUGH {
        let kinds = [Kind::MeshService, Kind::MeshMultiZoneService, Kind::MeshExternalService];
        require(call, &kinds, ("service", service), |one| [one.display_name(); 3])?;
    }
    if !from.is_empty() && from != ursa_traffic::edge::OUTSIDE {
        require(call, &[Kind::Dataplane], ("workload or proxy", from), |one| {
            [one.reported_workload(), one.workload(), one.display_name()]
        })?;
    }
    Ok(TapRequest {
        id: rand::random(),
        mesh: mesh.to_owned(),
        service: service.to_owned(),
        from: from.to_owned(),
        path: path.to_owned(),
        failed: call.query.flag("failed")?,
        limit: MAX_CALLS,
        inbounds: Vec::new(),
    })
}

/// Fails unless `wanted` names a resource of these kinds, because a tap with a misspelt name would look like a service without calls.
fn require(call: &RequestContext, kinds: &[Kind], (what, wanted): (&str, &str), names: fn(&Resource) -> [&str; 3]) -> Result<(), Error> {
    let mesh = call.param("mesh");
    let all = Vec::from_iter(kinds.iter().flat_map(|kind| call.catalog.list_in(*kind, mesh)));
    let is_named = |one: &Arc<Resource>| {
        names(one)
            .iter()
            .any(|name| tap::names(wanted, name, one.label(labels::K8S_NAMESPACE).unwrap_or_default()))
    };
    if all.iter().any(is_named) {
        return Ok(());
    }
    let known = Vec::from_iter(BTreeSet::from_iter(all.iter().map(|one| names(one)[0])));
    let wanted: String = wanted.chars().take(MAX_PATH).collect();
    let hint = nearest(wanted.split(['.', ':']).next().unwrap_or_default(), &known)
        .map(|near| format!(". Did you mean {near}?"))
        .unwrap_or_default();
    Err(Error::no_kind(format!("there is no {what} {wanted} in mesh {mesh}{hint}")))
}

fn top(call: &RequestContext) -> Result<Option<TapAggregator>, Error> {
    let Some(by) = Some(call.query.first("by")).filter(|by| !by.is_empty()) else {
        let needless = ["window", "sort", "size"]
            .into_iter()
            .find(|name| !call.query.first(name).is_empty());
        return needless.map_or(Ok(None), |name| Err(Error::invalid_field(TITLE, name, "needs the parameter by")));
    };
    let by = TapGroupBy::deserialize(StrDeserializer::<value::Error>::new(by));
    let by = by.map_err(|_| Error::invalid_field(TITLE, "by", "must be path, instance or caller"))?;
    let window = traffic::query(call, ursa_traffic::monitor::MINUTE)
        .ok()
        .map(|query| query.window)
        .filter(|window| *window <= MAX_WINDOW);
    let window =
        window.ok_or_else(|| Error::invalid_field(TITLE, "window", "must be a time from 1s to 2m, because a tap has no history"))?;
    let options = ListOptions {
        sort: traffic::sort(call.query.first("sort"))?,
        size: call.query.size()?,
    };
    Ok(Some(TapAggregator::new(by, window, options)))
}

/// One client's tap.
struct Tapped {
    zones: Arc<dyn DiagnosticQueryHandler>,
    request: TapRequest,
    top: Option<TapAggregator>,
    began: Instant,
    ticker: Ticker,
    is_due: bool,
    /// Whether calls have been left out since the start.
    is_sample: bool,
    _audit: audit::Tap,
}

/// Names the instance of a call to another zone. The caller's Envoy knows only an SNI, whose first label can be the instance's id.
fn remote_instance(call: &tap::TappedCall, zones: &[ZoneTappedCalls]) -> Option<String> {
    let (id, _) = call
        .instance
        .split_once('.')
        .filter(|_| call.instance.split('.').take(2).any(|label| label == "sni"))?;
    let named = relay::zone_of_sni(&call.instance);
    let others = zones
        .iter()
        .filter(|one| named.map_or(one.zone != call.from.zone, |zone| zone == one.zone));
    let names = Vec::from_iter(others.filter_map(|zone| zone.instances.get(id).cloned()));
    Some(match names.is_empty() {
        true => format!("{INGRESS_OF}{}", named.unwrap_or("another zone")),
        false => names.join(" or "),
    })
}

/// Names the instance behind an ingress, if the called zone has only one.
fn only_instance(call: &tap::TappedCall, zones: &[ZoneTappedCalls]) -> Option<String> {
    let (ingress, port) = (call.instance.strip_prefix(INGRESS_OF)?, call.service.parse::<Kri>().ok()?);
    // The ingress can be the relay of the zone that the port names.
    let called = if port.zone.is_empty() || port.zone == call.from.zone {
        ingress
    } else {
        &port.zone
    };
    let instances = &zones.iter().find(|zone| zone.zone == called)?.instances;
    instances.values().next().filter(|_| instances.len() == 1).cloned()
}

impl Tapped {
    async fn ask(&mut self) -> TapUpdate {
        let seconds = (self.began.elapsed() + PERIOD / 2).as_secs();
        let ZoneReplies::<ZoneTappedCalls> { mut zones, missing } = ZoneReplies::ask(&*self.zones, Box::new(self.request.clone())).await;
        let mut calls = Vec::from_iter(zones.iter_mut().flat_map(|zone| std::mem::take(&mut zone.calls)));
        tap::sample(&mut calls, MAX_CALLS, &mut rand::rng());
        calls.sort_by_key(|call| call.start_ms.saturating_add(call.duration_ms));
        for call in &mut calls {
            self.is_sample |= call.weight > 1;
            if let Some(name) = remote_instance(call, &zones) {
                call.instance = name;
            }
            if let Some(name) = only_instance(call, &zones).filter(|_| self.request.wants_destination(&call.service)) {
                call.instance = name;
            }
        }
        let proxies = zones.iter().map(|zone| zone.proxies).sum();
        let mut notes = BTreeSet::from_iter(zones.into_iter().flat_map(|zone| zone.notes));
        notes.extend(
            missing
                .iter()
                .map(|one| format!("Calls from zone {} are missing: {}.", one.zone, one.reason)),
        );
        notes.extend(self.is_sample.then(|| {
            format!("This is a sample: a tap takes at most {MAX_CALLS} good, {MAX_CALLS} refused and {MAX_CALLS} failed calls a second. Sums by group are estimates.")
        }));
        let top = self.top.as_mut().map(|top| top.add(seconds, &std::mem::take(&mut calls)));
        TapUpdate {
            calls,
            top,
            proxies,
            notes: notes.into_iter().collect(),
        }
    }
}

impl Source for Tapped {
    const NAME: &'static str = "tap";
    /// The interval at which the client's token and role are checked again.
    const ALIVE: Duration = Duration::from_secs(5);

    async fn next(&mut self) -> Result<Option<Bytes>, WhyEnded> {
        if !std::mem::take(&mut self.is_due) {
            return Ok(None);
        }
        let update = serde_json::to_string(&self.ask().await).unwrap_or_default();
        Ok(Some(format!("data: {update}\n\n").into()))
    }

    async fn changed(&mut self) -> Result<(), WhyEnded> {
        self.is_due = self.ticker.tick().await;
        self.is_due.then_some(()).ok_or_else(|| "the control plane is stopping".into())
    }

    fn alive(&mut self) -> Bytes {
        Bytes::from_static(b":\n\n")
    }

    fn end(&self, reason: &str) -> Bytes {
        format!("event: end\ndata: {}\n\n", serde_json::json!({ "reason": reason })).into()
    }
}
