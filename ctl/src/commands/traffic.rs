//! `ursactl traffic` shows who calls whom, what fails, and which change caused it. `ursactl top` refreshes that view continuously.
use std::io::IsTerminal as _;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use ursa_ctl_client::client::Client;
use ursa_ctl_client::error::{Error, Exit, Result};

use crate::access::InMesh;
use crate::kinds::part;
use crate::moment::{age, in_words};
use crate::resource::{items, label, text};
use crate::table::{Cell, Table};
use crate::terminal::{Colour, Paint, line, note, print, print_data, width};
use crate::wait::duration;

/// Refresh interval of `top`. Zones have new numbers at most every 2 s.
const PAUSE: Duration = Duration::from_secs(2);
/// Clears the screen and moves to its first line. Source: <https://man7.org/linux/man-pages/man4/console_codes.4.html>.
const CLEAR: &str = "\x1b[H\x1b[J";
/// Maximum number of changed resources to name.
const CHANGES: usize = 3;
/// Shares of failed or refused calls are shown in red from this value on.
const RED_SHARE: f64 = 0.01;

#[derive(Args, Clone, Debug)]
pub struct Traffic {
    /// Only calls to and from this service
    #[arg(value_name = "SERVICE")]
    service: Option<String>,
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
    /// Maximum number of rows
    #[arg(short = 'n', long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Print all numbers as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    pub place: InMesh,
}

#[derive(Args, Clone, Debug)]
pub struct Top {
    #[command(flatten)]
    pub traffic: Traffic,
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
struct Question {
    traffic: String,
    alarms: String,
    history: Option<String>,
}

impl Traffic {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let question = self.question(&mesh);
        if let Some(path) = &question.history {
            let history = client.get(path).map_err(not_counted)?;
            return match self.json {
                true => print_data(&format!("{history}\n")),
                false => print(&over_time(&history, Paint::stdout())),
            };
        }
        let (picture, alarms) = ask(&mut client, &question)?;
        if self.json {
            return print_data(&format!("{}\n", json!({"traffic": picture, "alarms": alarms["alarms"]})));
        }
        print(&shown(&picture, &alarms, Paint::stdout()))
    }

    fn question(&self, mesh: &str) -> Question {
        let mut filters = format!("mesh={}", part(mesh));
        for (name, value) in [("zone", &self.zone), ("service", &self.service)] {
            if let Some(value) = value {
                filters += &format!("&{name}={}", part(value));
            }
        }
        let sort = match self.sort {
            Sort::Worst => "worst",
            Sort::Calls => "calls",
            Sort::Slowest => "slowest",
        };
        let (window, size) = (self.window.as_secs(), self.limit);
        Question {
            traffic: format!("/traffic?{filters}&window={window}s&sort={sort}&size={size}"),
            alarms: format!("/traffic/alarms?{filters}"),
            history: self
                .step
                .map(|step| format!("/traffic/history?{filters}&window={window}s&step={}s", step.as_secs())),
        }
    }
}

impl Top {
    /// Refreshes the view until the user interrupts it.
    pub fn run(&self) -> Result<()> {
        if self.traffic.json || self.traffic.step.is_some() || !std::io::stdout().is_terminal() {
            return self.traffic.run();
        }
        let (mut client, mesh) = self.traffic.place.open()?;
        let question = self.traffic.question(&mesh);
        loop {
            let (picture, alarms) = ask(&mut client, &question)?;
            print(&format!("{CLEAR}{}", shown(&picture, &alarms, Paint::stdout())))?;
            std::thread::sleep(PAUSE);
        }
    }
}

fn not_counted(error: Error) -> Error {
    match error.exit() {
        Exit::NotFound => error.about("this control plane does not count calls".to_owned()),
        _ => error,
    }
}

fn ask(client: &mut Client, question: &Question) -> Result<(Value, Value)> {
    let picture = client.get(&question.traffic).map_err(not_counted)?;
    let mut alarms = client.get(&question.alarms)?;
    for alarm in alarms["alarms"].as_array_mut().into_iter().flatten() {
        name_changes(client, &mut alarm["cause"]);
    }
    Ok((picture, alarms))
}

/// Adds the changed resources to an alarm's cause, if this control plane knows them.
fn name_changes(client: &mut Client, cause: &mut Value) {
    let range = cause["after"].as_u64().zip(cause["revision"].as_u64());
    let Some((after, revision)) = range.filter(|_| text(cause, "/zone").is_empty()) else {
        return;
    };
    if let Ok(changes) = client.get(&format!("/_changes?from={after}&to={revision}&size=100")) {
        // Skip resources synced from zones: no user changed them here.
        let of_zone = |change: &&Value| {
            ["after", "before"]
                .iter()
                .any(|side| label(&change[*side], "kuma.io/origin") == "zone")
        };
        let made: Vec<Value> = items(&changes, "/items")
            .iter()
            .filter(|change| !of_zone(change))
            .take(CHANGES)
            .cloned()
            .collect();
        cause["changes"] = Value::Array(made);
    }
}

fn shown(picture: &Value, alarms: &Value, paint: Paint) -> String {
    let mut out = String::new();
    for alarm in items(alarms, "/alarms") {
        out += &sentence(alarm, paint);
    }
    out += &missing(picture, paint);
    let edges = items(picture, "/edges");
    if edges.is_empty() {
        note("No proxy has reported calls in this time. The proxies of Ursa report them every few seconds.");
        return out;
    }
    let total = &picture["total"];
    out += &format!(
        "{} calls/s, {} failed, {} refused, in the last {}\n\n",
        rate(total),
        share(total, "failedShare"),
        share(total, "refusedShare"),
        in_words(picture["seconds"].as_u64().unwrap_or(0))
    );
    out += &table(edges).render(width(), paint);
    let count = picture["edgeCount"].as_u64().unwrap_or(0);
    if count > edges.len() as u64 {
        out += &format!("and {} more: --limit N shows more of them\n", count - edges.len() as u64);
    }
    out
}

/// The zones whose numbers an answer lacks.
fn missing(answer: &Value, paint: Paint) -> String {
    let told = items(answer, "/missing").iter().map(|missing| {
        let [zone, reason] = ["/zone", "/reason"].map(|field| line(text(missing, field)));
        paint.paint(Colour::Yellow, &format!("zone {zone} is missing here: {reason}")) + "\n"
    });
    told.collect()
}

fn over_time(history: &Value, paint: Paint) -> String {
    let mut table = Table::new(["TIME (UTC)", "CALLS"].into_iter().chain(FIGURES)).with_text();
    for step in items(history, "/steps") {
        let minute = text(step, "/at").get(..16).unwrap_or_default().replace('T', " ");
        table.row(
            [Cell::from(minute), Cell::from(step["calls"].to_string())]
                .into_iter()
                .chain(figures(step)),
        );
    }
    missing(history, paint) + &table.without_empty().render(width(), paint)
}

/// Formats an alarm: what is wrong, since when, why, and what to do.
fn sentence(alarm: &Value, paint: Paint) -> String {
    let (service, zone) = (line(text(alarm, "/service/name")), line(text(alarm, "/service/zone")));
    let place = if zone.is_empty() { String::new() } else { format!(" in {zone}") };
    let number = |field: &str| alarm[field].as_f64().unwrap_or(0.0);
    let what = match text(alarm, "/what") {
        "slow" => format!("are slow: p95 {} ms, usually {} ms", number("p95"), number("usualP95")),
        "refused" => format!("are refused: {}, usually {}", share(alarm, "share"), share(alarm, "usualShare")),
        _ => format!("fail: {}, usually {}", share(alarm, "share"), share(alarm, "usualShare")),
    };
    let (colour, certainty) = match alarm["certain"].as_bool() {
        Some(true) => (Colour::Red, ""),
        _ => (Colour::Yellow, "maybe: "),
    };
    let since = text(alarm, "/since");
    let clock = since.get(11..19).unwrap_or(since);
    let head = format!(
        "{certainty}calls to {service}{place} {what}, since {clock} UTC ({} ago)",
        age(since)
    );
    let why = match alarm.pointer("/cause/revision").and_then(Value::as_u64) {
        Some(revision) => {
            let before = alarm
                .pointer("/cause/after")
                .and_then(Value::as_u64)
                .unwrap_or(revision.saturating_sub(1));
            let zone = line(text(alarm, "/cause/zone"));
            let of = if zone.is_empty() {
                String::new()
            } else {
                format!(" of zone {zone}")
            };
            let changes = items(alarm, "/cause/changes").iter().map(|change| {
                let parts = ["/type", "/name"].map(|field| line(text(change, field)));
                format!("\n    {0}\n      roll it back: ursactl rollback {before} {0}", parts.join(" "))
            });
            let changes: String = changes.collect();
            format!("  most likely because of revision {revision}{of}; see it: ursactl diff --from {before} --to {revision}{changes}")
        }
        None => "  no change of configuration fits".to_owned(),
    };
    format!("{}\n{why}\n\n", paint.paint(colour, &line(&head)))
}

fn rate(figures: &Value) -> String {
    match figures["callsPerSecond"].as_f64().unwrap_or(0.0) {
        rate if rate < 10.0 => format!("{rate:.1}"),
        rate => format!("{rate:.0}"),
    }
}

/// Formats a share as a percentage. A share above zero is never rounded to 0%.
fn share(figures: &Value, field: &str) -> String {
    match figures[field].as_f64().unwrap_or(0.0) * 100.0 {
        0.0 => "0%".to_owned(),
        share if share < 0.1 => "<0.1%".to_owned(),
        share if share < 10.0 => format!("{share:.1}%"),
        share => format!("{share:.0}%"),
    }
}

/// The headings of [`figures`].
const FIGURES: [&str; 7] = ["CALLS/S", "FAILED", "REFUSED", "P50", "P95", "P99", "WHY"];

/// The numbers of an edge or of a step.
fn figures(of: &Value) -> [Cell; 7] {
    let cell = |name: &str| {
        let cell = Cell::from(share(of, name));
        match of[name].as_f64().is_some_and(|share| share >= RED_SHARE) {
            true => cell.colour(Colour::Red),
            false => cell,
        }
    };
    let time = |name: &str| Cell::from(of["latency"][name].as_f64().map_or_else(String::new, milliseconds));
    [
        Cell::from(rate(of)),
        cell("failedShare"),
        cell("refusedShare"),
        time("p50"),
        time("p95"),
        time("p99"),
        Cell::from(causes(&of["causes"])),
    ]
}

fn table(edges: &[Value]) -> Table {
    let mut table = Table::new(["FROM", "TO"].into_iter().chain(FIGURES)).with_text();
    for edge in edges {
        let ends = [name(&edge["from"], "/workload"), name(&edge["to"], "/name")];
        table.row(ends.into_iter().map(Cell::from).chain(figures(edge)));
    }
    table.without_empty()
}

/// Formats a caller or destination, as in `payments.shop:http in west`. `field` is the key of its name.
fn name(end: &Value, field: &str) -> String {
    let [name, namespace, port, zone] = [field, "/namespace", "/port", "/zone"].map(|field| text(end, field));
    let with = |before: &str, text: &str| {
        if text.is_empty() {
            String::new()
        } else {
            format!("{before}{text}")
        }
    };
    format!("{name}{}{}{}", with(".", namespace), with(":", port), with(" in ", zone))
}

fn milliseconds(time: f64) -> String {
    // Envoy measures whole milliseconds.
    if time < 1.0 { "<1ms".to_owned() } else { format!("{time:.0}ms") }
}

/// Formats Envoy's counters of failure causes.
fn causes(causes: &Value) -> String {
    const NAMES: [(&str, &str); 5] = [
        ("timeouts", "timed out"),
        ("resets", "reset"),
        ("overflows", "over the caller's limits"),
        ("connectFailures", "connections failed"),
        ("noEndpoint", "without an endpoint"),
    ];
    let told = NAMES.iter().filter_map(|(field, name)| {
        let count = causes[field].as_u64().filter(|count| *count > 0)?;
        Some(format!("{count} {name}"))
    });
    told.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_is_told_in_words_before_the_table() {
        let picture = json!({"seconds": 60, "total": {"callsPerSecond": 12.4, "failedShare": 0.0004}, "edgeCount": 3, "edges": [{
            "from": {"zone": "east", "workload": "shop"}, "to": {"name": "payments", "port": "http", "zone": "west"},
            "callsPerSecond": 8.25, "failedShare": 0.31, "latency": {"p50": 0.0, "p95": 12.0, "p99": 50.0}, "causes": {"timeouts": 7}}]});
        let alarms = json!({"alarms": [{"service": {"name": "payments", "zone": "west"}, "what": "failed", "certain": true, "share": 0.31, "usualShare": 0.001,
            "since": "2026-01-31T14:02:11Z", "cause": {"revision": 840, "changes": [{"type": "MeshTimeout", "name": "slow"}]}}, {"service": {"name": "a\u{1b}[2J"}, "what": "slow", "p95": 840, "usualP95": 95}]});
        let shown = shown(&picture, &alarms, Paint(false));
        let expected = [
            "calls to payments in west fail: 31%, usually 0.1%, since 14:02:11 UTC",
            "most likely because of revision 840; see it: ursactl diff --from 839 --to 840",
            "roll it back: ursactl rollback 839 MeshTimeout slow",
            "maybe: calls to a\\u{1b}[2J are slow: p95 840 ms, usually 95 ms",
            "no change of configuration fits",
            "12 calls/s, <0.1% failed, 0% refused, in the last 60 seconds",
            "and 2 more",
        ];
        for text in expected {
            assert!(shown.contains(text), "{text:?} is missing in:\n{shown}");
        }
        let row = shown.lines().find(|line| line.starts_with("shop in east")).unwrap_or_default();
        let words: Vec<&str> = row.split_whitespace().skip(3).collect();
        assert_eq!(words.join(" "), "payments:http in west 8.2 31% 0% <1ms 12ms 50ms 7 timed out");
    }
}
