//! `ursactl traffic` shows who calls whom, what fails, and which change caused it.
use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use ursa_api::{alarms::AlarmList, lists::ListPage};
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::incident::{IncidentList, TrafficIncident};
use ursa_diagnosis::services::ServiceHealthList;
use ursa_diagnosis::suggest::LockAudit;
use ursa_model::labels::{K8S_NAMESPACE, WORKLOAD, WORKLOAD_NAME, ZONE};
use ursa_model::read::nearest;
use ursa_traffic::edge::{OUTSIDE, split_name};
use ursa_traffic::picture::{BaselineAcceptanceResponse, EdgeTrafficStats, MissingZone, TrafficStats, TrafficSummary, ZoneTrafficStats};
use ursa_traffic::{CalledServicePort, alarms::percent, outcome::PASSTHROUGH, report::OTHERS, tap, timeline::History};

use super::lock::audit;
use crate::access::MeshArgs;
use crate::durations::{age, in_words};
use crate::kinds::part;
use crate::namespace::{NamespaceArg, SERVICES, WORKLOADS, require_one_namespace};
use crate::output::OutputArgs;
use crate::table::{Cell, Table};
use crate::terminal::{Colour, Paint, line, note, print, width};
use crate::wait::duration;

/// Refresh interval of `--watch`. Zones have new numbers at most every 2 s.
const PAUSE: Duration = Duration::from_secs(2);
/// Clears the screen and moves to its first line. Source: <https://man7.org/linux/man-pages/man4/console_codes.4.html>.
pub(super) const CLEAR: &str = "\x1b[H\x1b[J";
/// The share of failed or refused calls is shown in red if it is at least this value.
const RED_SHARE: f64 = 0.01;

#[derive(Args, Clone, Debug)]
pub struct TrafficArgs {
    /// Only calls to and from this service: [ZONE/]NAME[.NAMESPACE][:PORT]
    #[arg(value_name = "SERVICE")]
    pub(super) service: Option<String>,
    /// Only calls from or to this zone
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Time window of the calls, at most 7d
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
    window: Duration,
    /// Show the calls over time, one row for each step of the window, such as 10m or 1h
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "window", conflicts_with_all = ["sort", "limit"])]
    step: Option<Duration>,
    /// Sort order
    #[arg(long, value_name = "ORDER", default_value = "worst")]
    sort: Sort,
    /// Maximum number of rows. `-n NUMBER` sets it too
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    #[command(flatten)]
    pub(super) output: OutputArgs,
    #[command(flatten)]
    namespace: NamespaceArg,
    #[command(flatten)]
    pub place: MeshArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Sort {
    /// The highest share of failed calls
    Worst,
    /// The most calls
    Calls,
    /// The highest p99
    Slowest,
}

/// The API paths to request.
struct ApiPaths {
    traffic: String,
    alarms: String,
    history: Option<String>,
}

impl TrafficArgs {
    /// Returns these arguments with the namespace as part of the service's name.
    pub(super) fn qualified(&self) -> Result<Self> {
        Ok(Self {
            service: self.namespace.qualify_optional(self.service.as_deref())?,
            ..self.clone()
        })
    }

    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let question = self.question(&mut client, &mesh)?;
        if let Some(path) = &question.history {
            let history = client.get(path).map_err(not_counted)?;
            if typed::<History>(&history)?.steps.iter().all(|step| step.figures.calls == 0) {
                self.require_service(&mut client, &mesh)?;
            }
            return match self.output.is_data() {
                true => self.output.print_record(&history),
                false => print(&over_time(&typed(&history)?, Paint::stdout())),
            };
        }
        let (picture, alarms) = ask(&mut client, &question)?;
        if typed::<TrafficSummary>(&picture)?.edge_count == 0 {
            self.require_service(&mut client, &mesh)?;
        }
        let audits = self.audits(&mut client, &mesh)?;
        if self.output.is_data() {
            let mut alarms = alarms["alarms"].clone();
            // Copy each alarm's `changes` field into its `cause` object, because scripts also read the changes from there.
            for alarm in alarms
                .as_array_mut()
                .into_iter()
                .flatten()
                .filter(|alarm| alarm["changes"].is_array())
            {
                alarm["cause"]["changes"] = alarm["changes"].clone();
            }
            return self
                .output
                .print_record(&json!({"traffic": picture, "alarms": alarms, "audits": audits}));
        }
        let audits: String = audits.iter().map(|one| audit::report(one, Paint::stdout())).collect();
        print(&(shown(&picture, &alarms, self.limit as usize, Paint::stdout())? + &audits))
    }

    /// Returns the running audits of `lock`. With a service, they have only its calls, and those without any are left out.
    fn audits(&self, client: &mut BlockingClient, mesh: &str) -> Result<Vec<LockAudit>> {
        let mut audits = audit::running(client, mesh)?;
        audits.retain(|one| self.zone.as_ref().is_none_or(|zone| one.zone == *zone));
        if let Some(name) = &self.service {
            audits.retain_mut(|one| {
                one.would_refuse
                    .retain(|edge| edge.to.is_named(name) || tap::names(name, &edge.from.workload, &edge.from.namespace));
                !one.would_refuse.is_empty()
            });
        }
        Ok(audits)
    }

    /// Fails if the argument names neither a service nor a workload. Call it only if there are no calls, because a deleted service keeps them.
    fn require_service(&self, client: &mut BlockingClient, mesh: &str) -> Result<()> {
        let Some(name) = self
            .service
            .as_deref()
            .filter(|name| ![PASSTHROUGH, OTHERS, OUTSIDE].contains(name))
        else {
            return Ok(());
        };
        // Kuma lacks this route.
        let Some(services) = client.find(&format!("/_health/services?mesh={}", part(mesh)))? else {
            return Ok(());
        };
        let services: ServiceHealthList = typed(&services)?;
        let without_port = name.rsplit_once(':').map_or(name, |(service, _)| service);
        let full = |service: &CalledServicePort| format!("{}.{}", service.name, service.namespace).trim_end_matches('.').to_owned();
        let all = || services.items.iter().map(|one| &one.service);
        if let Some(own) = all().find(|service| service.is_named(without_port)) {
            // Flagger and Argo Rollouts name their Services in this way.
            let prefix = format!("{}-", own.name);
            let backends = all().filter(|other| other.namespace == own.namespace && other.name.starts_with(&prefix));
            let backends = BTreeSet::from_iter(backends.map(full));
            if !backends.is_empty() {
                let backends = ursa_diagnosis::listed(backends);
                note(&format!("A call counts for the backend that its route leads to. Try {backends}."));
            }
            if without_port != name {
                note(&format!(
                    "Write the port as `ursactl traffic {without_port}` prints it: by its name, if it has one."
                ));
            }
            return Ok(());
        }
        if is_workload(client, mesh, name)? {
            return Ok(());
        }
        let known = Vec::from_iter(all().flat_map(|service| [service.name.clone(), full(service)]));
        let hint = nearest(split_name(name)[1], &Vec::from_iter(known.iter().map(String::as_str)))
            .map(|near| format!(". Did you mean {near}?"))
            .unwrap_or_default();
        Err(Error::new(
            FailureExitCode::NotFound,
            format!("there is no service or workload {name} in mesh {mesh}{hint}"),
        ))
    }

    fn question(&self, client: &mut BlockingClient, mesh: &str) -> Result<ApiPaths> {
        if let Some(name) = &self.service {
            require_one_namespace(client, mesh, name, &[SERVICES, WORKLOADS])?;
        }
        let mut filters = format!("mesh={}", part(mesh));
        for (name, value) in [("zone", &self.zone), ("service", &self.service)] {
            if let Some(value) = value {
                filters += &format!("&{name}={}", part(value));
            }
        }
        let window = self.window.as_secs();
        Ok(ApiPaths {
            traffic: format!("/traffic?{filters}&{}", self.view()),
            alarms: format!("/traffic/alarms?{filters}"),
            history: self
                .step
                .map(|step| format!("/traffic/history?{filters}&window={window}s&step={}s", step.as_secs())),
        })
    }

    /// Returns the query parameters for the window, the order and the number of rows.
    pub(super) fn view(&self) -> String {
        let sort = match self.sort {
            Sort::Worst => "worst",
            Sort::Calls => "calls",
            Sort::Slowest => "slowest",
        };
        format!("window={}s&sort={sort}&size={}", self.window.as_secs(), self.limit)
    }

    /// Refreshes the view until the user interrupts it.
    pub(super) fn refresh(&self) -> Result<()> {
        if self.step.is_some() {
            return self.run();
        }
        let (mut client, mesh) = self.place.open()?;
        let question = self.question(&mut client, &mesh)?;
        if ask(&mut client, &question)?.0["edgeCount"] == 0 {
            self.require_service(&mut client, &mesh)?;
        }
        loop {
            let (picture, alarms) = ask(&mut client, &question)?;
            print(&format!(
                "{CLEAR}{}",
                shown(&picture, &alarms, self.limit as usize, Paint::stdout())?
            ))?;
            std::thread::sleep(PAUSE);
        }
    }
}

/// Whether a proxy has the workload or ServiceAccount `[ZONE/]NAME[.NAMESPACE]`.
fn is_workload(client: &mut BlockingClient, mesh: &str, text: &str) -> Result<bool> {
    let [zone, full, ""] = split_name(text) else { return Ok(false) };
    // A name may have dots itself.
    for (name, namespace) in [(full, "")].into_iter().chain(full.rsplit_once('.')) {
        for label in [WORKLOAD, WORKLOAD_NAME] {
            let mut path = format!("/meshes/{}/dataplanes?size=1&filter[labels.{label}]={}", part(mesh), part(name));
            for (key, value) in [(ZONE, zone), (K8S_NAMESPACE, namespace)] {
                if !value.is_empty() {
                    path += &format!("&filter[labels.{key}]={}", part(value));
                }
            }
            if client.read_as::<ListPage<Value>>(&path)?.total != 0 {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

#[derive(Args, Clone, Debug)]
pub(super) struct Accept {
    /// The service or outside host, as its alarm names it: `pay`, `pay.shop`, `api.example.com:443`
    service: String,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    namespace: NamespaceArg,
    #[command(flatten)]
    pub(super) place: MeshArgs,
}

impl Accept {
    pub(super) fn run(&self) -> Result<()> {
        let ((mut client, mesh), name) = (self.place.open()?, &self.namespace.qualify(&self.service));
        let incidents: IncidentList = client.read_as(&format!("/traffic/alarms?mesh={}", part(&mesh)))?;
        let services = incidents.alarms.iter().flat_map(TrafficIncident::services);
        let mut known = Vec::from_iter(services.map(|service| (service.name.clone(), service.namespace.clone())));
        // The global control plane also has the alarms that a zone has forgotten.
        if let Some(list) = client.find("/alarms")? {
            let own = typed::<AlarmList>(&list)?
                .items
                .into_iter()
                .filter(|one| one.description.mesh == mesh && one.ended.is_none());
            known.extend(own.map(|one| (one.description.service, one.description.namespace)));
        }
        let has_alarm = |name: &str| known.iter().any(|(service, namespace)| tap::names(name, service, namespace));
        let [_, service, _] = split_name(name);
        if !has_alarm(name) && has_alarm(service) {
            return Err(Error::usage(format!(
                "this accepts the calls to all zones and ports of a service. If you mean that, write `ursactl alarms accept {service}`"
            )));
        }
        if !has_alarm(name) {
            return Err(Error::new(
                FailureExitCode::NotFound,
                format!("no alarm of mesh {mesh} is about {name}; `ursactl alarms` lists them"),
            ));
        }
        let path = format!("/meshes/{}/_accept-calls/{}", part(&mesh), part(name));
        let accepted: BaselineAcceptanceResponse = typed(&client.call(hyper::Method::POST, &path, None)?.body)?;
        self.output.print_result(&json!(accepted))?;
        if let Some(MissingZone { zone, reason, .. }) = accepted.missing.first() {
            let done = accepted.zones.len();
            let all = done + accepted.missing.len();
            return Err(Error::failed(format!(
                "{done} of {all} zones have accepted the calls. Zone {zone} has not: {reason}"
            )));
        }
        note(&format!(
            "The present calls to {name} now count as usual. If nearly all fail, the alarm returns."
        ));
        Ok(())
    }
}

fn not_counted(error: Error) -> Error {
    match error.exit() {
        FailureExitCode::NotFound => error.about("this control plane does not count calls".to_owned()),
        _ => error,
    }
}

/// Fetches the call statistics and the alarms, as JSON.
fn ask(client: &mut BlockingClient, question: &ApiPaths) -> Result<(Value, Value)> {
    Ok((client.get(&question.traffic).map_err(not_counted)?, client.get(&question.alarms)?))
}

fn shown(picture: &Value, alarms: &Value, limit: usize, paint: Paint) -> Result<String> {
    let (picture, incidents): (TrafficSummary, IncidentList) = (typed(picture)?, typed(alarms)?);
    let mut out: String = incidents.alarms.iter().map(|incident| sentence(incident, paint)).collect();
    out += &missing(&picture.missing, paint);
    if picture.edges.is_empty() {
        note("No proxy has reported calls in this time. The proxies of Ursa report them every few seconds.");
        return Ok(out);
    }
    let (total, period) = (&picture.total, in_words(picture.seconds));
    let (failed, refused) = (percent(total.failed_share), percent(total.refused_share));
    out += &format!(
        "{} calls/s, {failed} failed, {refused} refused, in the last {period}\n\n",
        rate(total)
    );
    out += &table(&picture.edges).render(width(), paint);
    out += &more(picture.edge_count, picture.edges.len());
    if picture
        .edges
        .iter()
        .any(|edge| edge.figures.connect_time && edge.figures.latency.is_some())
    {
        out += "* connect time: Ursa cannot see the queries inside a TCP connection\n";
    }
    out += &hosts(&picture.edges, true, limit, paint);
    out += &hosts(&picture.edges, false, limit, paint);
    out += &between_zones(&picture.zones, paint);
    Ok(out)
}

/// Formats the connections to at most `limit` hosts outside of the mesh, or else to Pods in plain text, the worst first. Empty if
/// there are none.
fn hosts(edges: &[EdgeTrafficStats], are_pods: bool, limit: usize, paint: Paint) -> String {
    let mut hosts = Vec::from_iter(edges.iter().flat_map(|one| one.hosts.iter().map(|host| (&one.edge.from, host))));
    hosts.retain(|(_, host)| host.pod().is_some() == are_pods);
    if hosts.is_empty() {
        return String::new();
    }
    hosts.sort_by_key(|(_, host)| std::cmp::Reverse((host.failed.saturating_add(host.blocked), host.connections)));
    let title = if are_pods { "POD, IN PLAIN TEXT" } else { "OUTSIDE HOST" };
    let mut table = Table::new(["FROM", title, "ENDED CONNECTIONS", "FAILED", "BLOCKED"]);
    for (from, host) in hosts.iter().take(limit) {
        let counts = [host.connections, host.failed, host.blocked].map(|count| count.to_string());
        table.row(
            [
                format!("{from} in {}", from.zone),
                host.pod().map_or_else(|| host.to_string(), |pod| format!("{pod}:{}", host.port)),
            ]
            .into_iter()
            .chain(counts)
            .map(Cell::from),
        );
    }
    format!("\n{}{}", table.render(width(), paint), more(hosts.len(), limit))
}

/// Says how many of `all` rows are not shown. Empty if all are.
pub(super) fn more(all: usize, shown: usize) -> String {
    match all.saturating_sub(shown) {
        0 => String::new(),
        more => format!("and {more} more: --limit N shows more of them\n"),
    }
}

/// Formats the calls and bytes from each zone to each other zone. Empty if no call has left its zone.
fn between_zones(zones: &[ZoneTrafficStats], paint: Paint) -> String {
    let crossing = Vec::from_iter(zones.iter().filter(|pair| !pair.to.is_empty() && pair.from != pair.to));
    if crossing.is_empty() {
        return String::new();
    }
    let mut table = Table::new(["FROM ZONE", "TO ZONE", "CALLS/S", "SENT", "RECEIVED"]);
    for ZoneTrafficStats { from, to, figures } in crossing {
        table.row(
            [
                from.clone(),
                to.clone(),
                rate(figures),
                bytes(figures.sent_bytes),
                bytes(figures.received_bytes),
            ]
            .map(Cell::from),
        );
    }
    format!("\n{}", table.render(width(), paint))
}

/// Formats a number of bytes in decimal units, as clouds bill them.
fn bytes(count: u64) -> String {
    let units = [(1_000_000_000_000, "TB"), (1_000_000_000, "GB"), (1_000_000, "MB"), (1000, "kB")];
    match units.into_iter().find(|(size, _)| count >= *size) {
        Some((size, unit)) => format!("{}.{} {unit}", count / size, count % size / (size / 10)),
        None => format!("{count} B"),
    }
}

/// Formats a warning line for each zone whose statistics are missing from a response.
fn missing(zones: &[MissingZone], paint: Paint) -> String {
    let text = |MissingZone { zone, reason, .. }: &MissingZone| line(&format!("zone {zone} is missing here: {reason}"));
    zones.iter().map(|zone| paint.paint(Colour::Yellow, &text(zone)) + "\n").collect()
}

fn over_time(history: &History, paint: Paint) -> String {
    let mut table = Table::new(["TIME (UTC)", "CALLS"].into_iter().chain(FIGURES)).with_text();
    for step in &history.steps {
        let minute = step.at.get(..16).unwrap_or_default().replace('T', " ");
        let own = [Cell::from(minute), Cell::from(step.figures.calls.to_string())];
        table.row(own.into_iter().chain(figures(&step.figures)));
    }
    missing(&history.missing, paint) + &table.without_empty().render(width(), paint)
}

/// Formats an alarm: what is wrong, since when, why, and what to do.
fn sentence(incident: &TrafficIncident, paint: Paint) -> String {
    let TrafficIncident {
        summary, reason, advice, ..
    } = incident;
    let colour = if incident.is_acute() { Colour::Red } else { Colour::Yellow };
    let certainty = if incident.alarm.certain { "" } else { "notice: " };
    let since = &incident.since;
    let head = format!(
        "{certainty}{summary}, since {} UTC ({} ago)",
        since.get(11..19).unwrap_or(since),
        age(since)
    );
    let advice = Some(advice)
        .filter(|advice| !advice.is_empty())
        .map(|advice| format!("  -> {}\n", line(advice)));
    format!(
        "{}\n  {}\n{}\n",
        paint.paint(colour, &line(&head)),
        line(reason),
        advice.unwrap_or_default()
    )
}

fn rate(figures: &TrafficStats) -> String {
    match figures.calls_per_second {
        rate if rate < 10.0 => format!("{rate:.1}"),
        rate => format!("{rate:.0}"),
    }
}

/// The headings of [`figures`].
pub(super) const FIGURES: [&str; 8] = ["CALLS/S", "FAILED", "REFUSED", "P50", "P95", "P99", "RETRIES", "WHY"];

/// Formats the statistics of one caller-service pair, or of one time interval, as table cells.
pub(super) fn figures(of: &TrafficStats) -> [Cell; 8] {
    let share = |share: f64| match share >= RED_SHARE {
        true => Cell::from(percent(share)).colour(Colour::Red),
        false => Cell::from(percent(share)),
    };
    let mark = if of.connect_time { "*" } else { "" };
    let times = of
        .latency
        .map(|latency| [latency.p50, latency.p95, latency.p99].map(|time| milliseconds(time) + mark));
    let [p50, p95, p99] = times.unwrap_or_default().map(Cell::from);
    [
        rate(of).into(),
        share(of.failed_share),
        share(of.refused_share),
        p50,
        p95,
        p99,
        if of.retries > 0 { of.retries.to_string() } else { String::new() }.into(),
        of.why().into(),
    ]
}

/// Names the called service. Adds the zones that answered, unless that is only the zone in its name.
fn called(EdgeTrafficStats { edge, zones, .. }: &EdgeTrafficStats) -> String {
    let answered = zones.iter().map(|(zone, tries)| (zone, tries.calls.saturating_sub(tries.failed)));
    let answered = Vec::from_iter(answered.filter(|(_, calls)| *calls > 0));
    let all: u64 = answered.iter().map(|(_, calls)| calls).sum();
    let zones = match answered[..] {
        [] => return edge.to.to_string(),
        [(zone, _)] if *zone == edge.to.zone => return edge.to.to_string(),
        [(zone, _)] => zone.clone(),
        _ => ursa_diagnosis::listed(answered.iter().map(|(zone, calls)| format!("{zone} {}%", calls * 100 / all))),
    };
    format!("{} (answered in {zones})", edge.to)
}

fn table(edges: &[EdgeTrafficStats]) -> Table {
    let mut table = Table::new(["FROM", "TO"].into_iter().chain(FIGURES)).with_text();
    for one @ EdgeTrafficStats { edge, figures: own, .. } in edges {
        let ends = [format!("{} in {}", edge.from, edge.from.zone), called(one)];
        table.row(ends.into_iter().map(Cell::from).chain(figures(own)));
    }
    table.without_empty()
}

fn milliseconds(time: f64) -> String {
    // Envoy measures whole milliseconds.
    if time < 1.0 { "<1ms".to_owned() } else { format!("{time:.0}ms") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_shown_for_calls_that_leave_their_zone() {
        let pair = |to: &str| json!({"from": "east", "to": to, "callsPerSecond": 2.0, "sentBytes": 999, "receivedBytes": 12_340_000});
        let shown = |pairs: Value| between_zones(&typed::<Vec<ZoneTrafficStats>>(&pairs).unwrap(), Paint(false));
        assert_eq!(shown(json!([pair("east"), pair("")])), "");
        let words = shown(json!([pair("east"), pair("west")]))
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        assert_eq!(words, "FROM ZONE TO ZONE CALLS/S SENT RECEIVED east west 2.0 999 B 12.3 MB");
    }

    #[test]
    fn zone_that_answers_is_named_after_a_failover() {
        let shown = |zones: Value| {
            let to = json!({"type": "MeshService", "name": "api", "zone": "east"});
            called(&typed(&json!({"mesh": "m", "from": {"zone": "east", "workload": "web"}, "to": to, "zones": zones})).unwrap())
        };
        assert_eq!(shown(json!({"east": {"calls": 9}})), "api in east");
        let failed_over = json!({"east": {"calls": 2, "failed": 2}, "west": {"calls": 9}});
        assert_eq!(shown(failed_over), "api in east (answered in west)");
        let both = json!({"east": {"calls": 3}, "west": {"calls": 9}});
        assert_eq!(shown(both), "api in east (answered in east 25%, west 75%)");
    }

    #[test]
    fn worst_edge_is_summarized_before_the_table() {
        let picture = json!({"seconds": 60, "total": {"callsPerSecond": 12.4, "failedShare": 0.0004}, "edgeCount": 3, "edges": [{
            "mesh": "m", "from": {"zone": "east", "workload": "shop"}, "to": {"type": "MeshService", "name": "payments", "port": "http", "zone": "west"},
            "callsPerSecond": 8.25, "failedShare": 0.31, "retries": 41, "latency": {"p50": 0.0, "p95": 12.0, "p99": 50.0}, "causes": {"timeouts": 7}}]});
        let alarm = json!({"mesh": "m", "service": {"type": "MeshService", "name": "payments", "zone": "west"}, "what": "failed", "certain": true,
            "share": 0.31, "usualShare": 0.02, "callers": [], "callerCount": 0, "callsPerSecond": 1.0, "since": "2026-01-31T14:02:11Z",
            "summary": "Calls to payments fail", "reason": "Because of revision 840", "advice": "See it"});
        let mut explained = alarm.clone();
        (explained["certain"], explained["summary"], explained["reason"]) =
            (json!(false), json!("Calls to a\u{1b}[2J fail"), json!("It is so"));
        let shown = shown(&picture, &json!({"alarms": [alarm, explained]}), 20, Paint(false)).unwrap();
        let expected = [
            "Calls to payments fail, since 14:02:11 UTC",
            "Because of revision 840\n  -> See it",
            "notice: Calls to a\\u{1b}[2J fail",
            "\n  It is so\n",
            "12 calls/s, <0.1% failed, 0% refused, in the last 60 seconds",
            "and 2 more",
        ];
        for text in expected {
            assert!(shown.contains(text), "{text:?} is missing in:\n{shown}");
        }
        let row = shown.lines().find(|line| line.starts_with("shop in east")).unwrap_or_default();
        let words: Vec<&str> = row.split_whitespace().skip(3).collect();
        assert_eq!(words.join(" "), "payments:http in west 8.2 31% 0% <1ms 12ms 50ms 41 7 timed out");
    }
}
