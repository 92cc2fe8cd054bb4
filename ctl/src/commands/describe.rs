//! `ursactl describe`: shows the details of a resource, starting with its health.
use clap::Args;
use serde_json::{Value, json};
use ursa_ctl_client::client::Client;
use ursa_ctl_client::error::Result;

use super::events;
use super::get::judge_services;
use crate::access::InMesh;
use crate::health::{Health, State, connection, of_conditions, of_proxy, of_zone};
use crate::kinds::{Kinds, Target};
use crate::moment::age;
use crate::resource::{text, written, yaml};
use crate::services;
use crate::terminal::{Colour, Paint, line, print, safe, width};
use crate::text::wrap;

/// Maximum number of events to show.
const EVENTS: usize = 10;
/// Maximum number of proxies to list.
const NAMES: usize = 20;

#[derive(Args, Clone, Debug)]
pub struct Describe {
    /// What to describe: `proxy web-1`, `zone/east`
    #[arg(value_name = "TYPE NAME", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    pub place: InMesh,
}

impl Describe {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let targets = Kinds::read(&mut client)?.targets(&self.words, &mesh)?;
        for (number, target) in targets.into_iter().enumerate() {
            let target = target.locate(&mut client)?;
            if number > 0 {
                print("\n")?;
            }
            let names = match &target.name {
                Some(name) => vec![(target.mesh.clone(), name.clone())],
                None => {
                    let all = client.list(&target.kind.list(&target.mesh), usize::MAX)?;
                    all.iter()
                        .map(|one| (text(one, "/mesh").to_owned(), text(one, "/name").to_owned()))
                        .collect()
                }
            };
            for (number, (mesh, name)) in names.into_iter().enumerate() {
                let target = Target {
                    kind: target.kind.clone(),
                    mesh,
                    name: Some(name.clone()),
                };
                let gap = if number > 0 { "\n" } else { "" };
                print(&format!("{gap}{}", describe(&mut client, &target, &name)?))?;
            }
        }
        Ok(())
    }
}

/// Lines of a name and a value.
struct Page {
    text: String,
    paint: Paint,
    width: usize,
}

impl Page {
    fn field(&mut self, name: &str, value: &str) {
        if value.is_empty() {
            return;
        }
        let room = self.width.saturating_sub(14).max(40);
        for (number, value) in wrap(&line(value), room).iter().enumerate() {
            let name = if number == 0 && !name.is_empty() {
                format!("{name}:")
            } else {
                String::new()
            };
            self.text += &format!("{name:<13} {value}\n");
        }
    }

    fn section(&mut self, name: &str, text: &str) {
        if !text.is_empty() {
            self.text += &format!("\n{}\n{text}", self.paint.paint(Colour::Bold, name));
        }
    }
}

fn describe(client: &mut Client, target: &Target, name: &str) -> Result<String> {
    let Target { kind, mesh, .. } = target;
    let path = kind.item(mesh, name);
    let mut resource = client.get(&path).map_err(|error| error.about(kind.title(mesh, name)))?;
    let events = events::newest(client, target, EVENTS);
    let paint = Paint::stdout();
    let mut page = Page {
        text: format!("{}\n", paint.paint(Colour::Bold, &safe(&kind.title(mesh, name)))),
        paint,
        width: width().unwrap_or(usize::MAX),
    };
    if kind.has_overview() {
        let overview = client.get(&format!("{path}/_overview"))?;
        let health = if kind.name == "Zone" {
            of_zone(&overview)
        } else {
            of_proxy(&overview)
        };
        state(&mut page, &health, &events);
        let insight = &overview[if kind.name == "Zone" { "zoneInsight" } else { "dataplaneInsight" }];
        connected(&mut page, insight);
    }
    if kind.name == "MeshService" {
        let mut judged = [resource.clone()];
        judge_services(client, mesh, &mut judged)?;
        state(&mut page, &services::health(&judged[0]), &events);
        resource["status"] = judged[0]["status"].take();
    }
    for reason in of_conditions(&resource) {
        page.field("Not ready", &reason);
    }
    let times = [text(&resource, "/creationTime"), text(&resource, "/modificationTime")].map(age);
    page.field("Created", &ago(&times[0]));
    page.field("Changed", &ago(&times[1]));
    page.field("Identifier", text(&resource, "/kri"));
    let labels = resource.get("labels").and_then(Value::as_object).into_iter().flatten();
    for (number, (name, value)) in labels.enumerate() {
        page.field(
            if number == 0 { "Labels" } else { "" },
            &format!("{name}={}", value.as_str().unwrap_or_default()),
        );
    }
    if kind.policy.is_some() {
        let selected = client.list(&format!("{path}/_resources/dataplanes"), NAMES + 1).unwrap_or_default();
        page.field("Applies to", &proxies(&selected));
    }
    page.section("As written", &content(&resource, kind.is_secret())?);
    if let Some(status) = resource
        .get("status")
        .filter(|status| status.as_object().is_some_and(|status| !status.is_empty()))
    {
        page.section("Status", &indented(&safe(&yaml(status)?)));
    }
    if !events.is_empty() {
        let oldest_first: Vec<Value> = events.into_iter().rev().collect();
        page.section("Events", &events::table(&oldest_first, false).render(width(), paint));
    }
    Ok(page.text)
}

fn ago(age: &str) -> String {
    if age.is_empty() { String::new() } else { format!("{age} ago") }
}

fn state(page: &mut Page, health: &Health, events: &[Value]) {
    let (word, colour) = match health.state {
        State::Online => ("online", Colour::Green),
        State::Degraded => ("degraded", Colour::Yellow),
        State::Offline => ("offline", Colour::Red),
        State::Unknown => ("unknown", Colour::Faint),
    };
    page.text += &format!("{:<13} {}\n", "Status:", page.paint.paint(colour, word));
    page.field("Why", &health.reason);
    // The latest warning usually explains the problem.
    let warning = events.iter().find(|event| text(event, "/type") == "Warning");
    if let Some(warning) = warning.filter(|_| health.state != State::Online) {
        page.field(
            "Last warning",
            &format!("{} ({} ago)", text(warning, "/message"), age(text(warning, "/time"))),
        );
    }
}

/// The connection, its versions and the certificate of a proxy or zone.
fn connected(page: &mut Page, insight: &Value) {
    let Some((connection, open)) = connection(insight) else { return };
    if open {
        page.field("Connected", &format!("for {}", age(text(connection, "/connectTime"))));
    }
    let versions = [
        ("", "/version/kumaDp/version"),
        ("", "/version/kumaCp/version"),
        ("Envoy ", "/version/envoy/version"),
    ];
    let versions = versions.map(|(name, pointer)| (name, text(connection, pointer)));
    let versions: Vec<String> = versions
        .iter()
        .filter(|(_, v)| !v.is_empty())
        .map(|(name, v)| format!("{name}{v}"))
        .collect();
    page.field("Version", &versions.join(", "));
    let rejected = text(connection, "/status/total/responsesRejected");
    if !matches!(rejected, "" | "0") {
        page.field("Refused", &format!("{rejected} configurations since it connected: see the events"));
    }
    page.field(
        "Certificate",
        &match text(insight, "/mTLS/certificateExpirationTime") {
            "" => String::new(),
            ends => format!("until {ends}, by {}", text(insight, "/mTLS/issuedBackend")),
        },
    );
}

fn proxies(selected: &[Value]) -> String {
    let mut names: Vec<&str> = selected.iter().take(NAMES).map(|proxy| text(proxy, "/name")).collect();
    if selected.len() > NAMES {
        names.push("and more");
    }
    if names.is_empty() {
        "no proxy at the moment".to_owned()
    } else {
        names.join(", ")
    }
}

/// The fields that the user wrote, without type, mesh, name and labels, which are printed above.
fn content(resource: &Value, is_secret: bool) -> Result<String> {
    let mut own = written(resource, None);
    if let Some(map) = own.as_object_mut() {
        map.retain(|key, _| !matches!(key.as_str(), "type" | "mesh" | "name" | "labels"));
        if is_secret && map.contains_key("data") {
            map.insert("data".to_owned(), json!("*** (`ursactl get secret NAME -o yaml` shows it)"));
        }
        if map.is_empty() {
            return Ok(String::new());
        }
    }
    Ok(indented(&safe(&yaml(&own)?)))
}

fn indented(text: &str) -> String {
    text.lines().map(|line| format!("  {line}\n")).collect()
}
