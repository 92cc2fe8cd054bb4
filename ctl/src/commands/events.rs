//! `ursactl events`: lists events, newest last, or follows new ones with `-f`.
use clap::Args;
use serde_json::Value;
use ursa_api::events::EventBody;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::Result;
use ursa_state::events::{EventReason, EventSeverity};

use crate::access::MeshArgs;
use crate::durations::age;
use crate::kinds::{Kinds, Target, part};
use crate::namespace::NamespaceArg;
use crate::output::OutputArgs;
use crate::table::{Cell, Table};
use crate::terminal::{Colour, Paint, line, note, print, width};

/// Default of `--limit`.
const LIMIT: u32 = 50;
/// Maximum number of events that one command reads.
const MAX_EVENTS: u32 = 100_000;

#[derive(Args, Clone, Debug, Default)]
pub struct EventsArgs {
    /// Only events about this: `proxy web-1`, `zone/east`, `meshtimeouts`, `node 2`, `user joe`
    #[arg(value_name = "TYPE [NAME]")]
    words: Vec<String>,
    /// Keep printing new events
    #[arg(short, long, alias = "watch")]
    follow: bool,
    /// Only warnings
    #[arg(short, long)]
    warnings: bool,
    /// Also show that resources were created or changed; without a filter, the text leaves that to `history`
    #[arg(long)]
    all: bool,
    /// Only with this reason, such as ProxyRefused
    #[arg(long, value_name = "REASON")]
    reason: Option<String>,
    /// Only events from this zone
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Only events since this time: 10m, 2h, 7d, or a timestamp such as 2026-01-31T10:00:00Z
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only events until this time
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<String>,
    /// Maximum number of events; the newest are shown. `-n NUMBER` sets it too
    #[arg(long, value_name = "N", default_value_t = LIMIT, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_EVENTS)))]
    limit: u32,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    namespace: NamespaceArg,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl EventsArgs {
    /// Returns the arguments that `ursactl get events` stands for.
    pub(super) fn of_get(words: &[String], follow: bool, namespace: &NamespaceArg, output: OutputArgs, place: &MeshArgs) -> Self {
        Self {
            words: words.to_vec(),
            follow,
            limit: LIMIT,
            output,
            namespace: namespace.clone(),
            place: place.clone(),
            ..Self::default()
        }
    }

    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let mut query = vec![("subject", self.subject(&mut client, &mesh)?)];
        // Filter by mesh only if the user named one. The default mesh would hide events about zones and nodes, which are in no mesh.
        query.push(("mesh", self.place.mesh.clone().unwrap_or_default()));
        query.push(("type", if self.warnings { "Warning".to_owned() } else { String::new() }));
        for (name, value) in [
            ("reason", &self.reason),
            ("zone", &self.zone),
            ("since", &self.since),
            ("until", &self.until),
        ] {
            query.push((name, value.clone().unwrap_or_default()));
        }
        let query: Vec<String> = query
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("{name}={}", part(value)))
            .collect();
        let path = format!("/events?{}", query.join("&"));
        if self.follow {
            let joint = if query.is_empty() { "" } else { "&" };
            return client.follow(&format!("{path}{joint}follow=true"), |event| self.print_one(event));
        }
        let mut events = self.newest(&mut client, &path)?;
        events.reverse();
        if self.output.is_data() {
            return events.iter().try_for_each(|event| self.print_one(event));
        }
        if events.is_empty() {
            note("There are no events.");
            return Ok(());
        }
        let events: Vec<EventBody> = typed(&events.into())?;
        print(&table(&events, !self.is_about_one()).render(width(), Paint::stdout()))
    }

    /// Reads the newest events that are not hidden, up to the limit. The API cannot leave out a reason, so this reads more until it has enough.
    fn newest(&self, client: &mut BlockingClient, path: &str) -> Result<Vec<Value>> {
        let mut size = self.limit;
        loop {
            let mut events = client.list(path, size as usize)?;
            let count = events.len();
            events.retain(|event| !self.hides(event));
            if events.len() >= self.limit as usize || count < size as usize || size == MAX_EVENTS {
                if events.len() < count {
                    note("Created and changed resources are left out: see `ursactl history`, or `ursactl events --all`.");
                }
                events.truncate(self.limit as usize);
                return Ok(events);
            }
            size = size.saturating_mul(4).min(MAX_EVENTS);
        }
    }

    /// Whether the output leaves out an event that only says that a resource was created or changed. JSON and YAML have all events.
    fn hides(&self, event: &Value) -> bool {
        let is_overview = !self.all && !self.output.is_data() && self.words.is_empty() && self.reason.is_none();
        let routine = [EventReason::ResourceCreated, EventReason::ResourceChanged];
        is_overview && routine.iter().any(|reason| event["reason"] == reason.name())
    }

    /// Whether the user asked for the events of a single resource, node or user.
    fn is_about_one(&self) -> bool {
        self.words.len() > 1 || self.words.iter().any(|word| word.contains('/'))
    }

    fn subject(&self, client: &mut BlockingClient, mesh: &str) -> Result<String> {
        if let Some(subject) = no_resource(&self.words) {
            return Ok(subject);
        }
        match self.namespace.with_stored_name(client, &self.words, mesh)?.as_slice() {
            [] => Ok(String::new()),
            words => match Kinds::read(client)?.targets(words, mesh)?.as_slice() {
                [target] => Ok(subject(target)),
                _ => Err(ursa_ctl_client::error::Error::usage(
                    "events are about one thing at a time: TYPE, or TYPE NAME",
                )),
            },
        }
    }

    fn print_one(&self, event: &Value) -> Result<()> {
        if self.output.is_data() {
            return self.output.print_record(event);
        }
        if self.hides(event) {
            return Ok(());
        }
        let (paint, event): (_, &EventBody) = (Paint::stdout(), &typed(event)?);
        let severity = colour(event).map_or_else(String::new, |colour| paint.paint(colour, "!") + " ");
        let [time, reason, message] = [&event.time, &event.reason, &event.message].map(|text| line(text));
        let time = time.get(..19).unwrap_or(&time).replace('T', " ");
        print(&format!(
            "{time}  {severity}{}  {}: {message}\n",
            paint.paint(Colour::Bold, &reason),
            line(&about(event))
        ))
    }
}

/// If `words` name a node or a user, returns the matching subject filter for `GET /events`. Nodes and users have events, although they are
/// not resources.
fn no_resource(words: &[String]) -> Option<String> {
    let (kind, name) = match words {
        [word] => word
            .split_once('/')
            .map_or((word.as_str(), None), |(kind, name)| (kind, Some(name))),
        [kind, name] => (kind.as_str(), Some(name.as_str())),
        _ => return None,
    };
    let kind = match kind.to_ascii_lowercase().as_str() {
        "node" | "nodes" => "Node",
        "user" | "users" => "User",
        _ => return None,
    };
    Some(name.map_or_else(|| kind.to_owned(), |name| format!("{kind}/{name}")))
}

/// Formats a resource as a subject for `GET /events`.
pub(crate) fn subject(target: &Target) -> String {
    let parts = [
        target.kind.name.as_str(),
        target.mesh.as_str(),
        target.name.as_deref().unwrap_or_default(),
    ];
    match target.name {
        Some(_) => parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/"),
        None => target.kind.name.clone(),
    }
}

fn about(event: &EventBody) -> String {
    let parts = [&event.subject.kind, &event.subject.mesh, &event.subject.name].map(String::as_str);
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/")
}

fn colour(event: &EventBody) -> Option<Colour> {
    (event.severity == EventSeverity::Warning).then_some(Colour::Yellow)
}

/// Builds a table of events in the given order. `named` adds a column with each event's subject.
pub(crate) fn table(events: &[EventBody], named: bool) -> Table {
    let mut table = Table::new(["LAST", "TIMES", "REASON", "ABOUT", "ZONE", "MESSAGE"]).with_text();
    for event in events {
        let reason = Cell::from(&event.reason);
        let times = Some(event.count).filter(|count| *count > 1);
        table.row([
            Cell::from(age(&event.time)),
            Cell::from(times.map_or_else(String::new, |count| count.to_string())),
            match colour(event) {
                Some(colour) => reason.colour(colour),
                None => reason,
            },
            Cell::from(if named { about(event) } else { String::new() }),
            Cell::from(&event.zone),
            Cell::from(&event.message),
        ]);
    }
    table.without_empty()
}

/// The newest events about a resource. Empty if the control plane keeps no events.
pub(crate) fn newest(client: &mut BlockingClient, target: &Target, limit: usize) -> Vec<EventBody> {
    let events = client.list(&format!("/events?subject={}", part(&subject(target))), limit);
    events.and_then(|events| typed(&events.into())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn event_row_shows_the_repeat_count() {
        let event = json!({"time": "x", "count": 7, "type": "Warning", "reason": "ProxyRefused", "message": "no\ntoken",
            "subject": {"kind": "Dataplane", "mesh": "default", "name": "web-1"}});
        let shown = table(&[typed(&event).unwrap()], true).render(None, Paint(false));
        let row = shown.lines().nth(1).unwrap_or_default();
        assert_eq!(
            row.split_whitespace().collect::<Vec<_>>(),
            ["7", "ProxyRefused", "Dataplane/default/web-1", "no", "token"]
        );
    }
}
