//! `ursactl describe`: shows the details of a resource, starting with its health.
use clap::Args;
use serde_json::{Value, json};
use ursa_api::events::EventBody;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::Result;
use ursa_diagnosis::health::{HealthState, HealthStatus};
use ursa_state::events::EventSeverity;

use super::get::{ListOptions, namespace_filter, show};
use super::inspect::InspectArgs;
use super::{events, rollout};
use crate::durations::age;
use crate::health::{self, Overview, of_conditions};
use crate::kinds::{Kinds, Target};
use crate::resource::{labels, meta, written, yaml};
use crate::revisions;
use crate::terminal::{Colour, Paint, line, print, safe, width};
use crate::text::wrap;

/// Maximum number of events to show.
const EVENTS: usize = 10;
/// Maximum number of proxies to list.
const NAMES: usize = 20;

/// The help of the positional arguments. It replaces that of `inspect`, whose flags this command shares.
const WORDS: &str = "What to describe: `proxy web-1`, `service west/orders`, `zone/east`";

#[derive(Args, Clone, Debug)]
#[command(mut_arg("words", |words| words.help(WORDS)))]
pub struct DescribeArgs {
    #[command(flatten)]
    pub inspect: InspectArgs,
}

impl DescribeArgs {
    pub fn run(&self) -> Result<()> {
        let args = &self.inspect;
        if args.has_view() {
            return args.run();
        }
        let (mut client, mesh) = args.place.open()?;
        let targets = Kinds::read(&mut client)?.targets(&args.words, &mesh)?;
        let options = ListOptions::new(args.output.format(), &args.namespace);
        if args.output.is_data() {
            return show(&mut client, targets, &options.with_health(), None);
        }
        for (number, target) in targets.into_iter().enumerate() {
            let target = target.locate(&mut client, args.namespace.get())?;
            if number > 0 {
                print("\n")?;
            }
            let names = match &target.name {
                Some(name) => vec![(target.mesh.clone(), name.clone())],
                None => {
                    let query = namespace_filter(&target, &options).map(|filter| format!("?{filter}"));
                    let all = client.list(&(target.kind.list(&target.mesh) + &query.unwrap_or_default()), usize::MAX)?;
                    all.iter()
                        .map(|one| (meta(one).mesh.to_owned(), meta(one).name.to_owned()))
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

/// The output of `describe`: one name and value per line.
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

fn describe(client: &mut BlockingClient, target: &Target, name: &str) -> Result<String> {
    let Target { kind, mesh, .. } = target;
    let path = kind.item(mesh, name);
    let resource = client.get(&path).map_err(|error| error.about(kind.title(mesh, name)))?;
    let events = events::newest(client, target, EVENTS);
    let paint = Paint::stdout();
    let mut page = Page {
        text: format!("{}\n", paint.paint(Colour::Bold, &safe(&kind.title(mesh, name)))),
        paint,
        width: width().unwrap_or(usize::MAX),
    };
    if kind.has_overview() || kind.name == "MeshService" {
        let mut judged = [if kind.has_overview() {
            client.get(&format!("{path}/_overview"))?
        } else {
            resource.clone()
        }];
        health::judge(client, &kind.name, mesh, &mut judged)?;
        let overview = Overview::of(&judged[0]);
        state(&mut page, &overview.health(), &events);
        page.field("Drained", &overview.drained().unwrap_or_default());
        connected(&mut page, &overview);
        if kind.name == "Dataplane" {
            revisions::add(client, &mut judged);
            page.field("Revision", judged[0][revisions::FIELD].as_str().unwrap_or_default());
        }
    }
    if kind.is_in_mesh()
        && let Some(rollout) = rollout::changing(&rollout::active(client, mesh).unwrap_or_default(), &kind.name, name)
    {
        let text = format!("{rollout} is changing it, so some proxies have another version: `ursactl rollout status {rollout}`");
        page.field("Rollout", &text);
    }
    for reason in of_conditions(&resource) {
        page.field("Not ready", &reason);
    }
    page.field("Created", &ago(&age(meta(&resource).creation_time)));
    page.field("Changed", &ago(&age(meta(&resource).modification_time)));
    page.field("Identifier", meta(&resource).kri);
    for (number, label) in labels(&resource).iter().enumerate() {
        page.field(if number == 0 { "Labels" } else { "" }, label);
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
        let oldest_first: Vec<EventBody> = events.into_iter().rev().collect();
        page.section("Events", &events::table(&oldest_first, false).render(width(), paint));
    }
    Ok(page.text)
}

fn ago(age: &str) -> String {
    if age.is_empty() { String::new() } else { format!("{age} ago") }
}

fn state(page: &mut Page, health: &HealthStatus, events: &[EventBody]) {
    let (word, colour) = (health.state.name(), health::colour(health.state));
    page.text += &format!("{:<13} {}\n", "Status:", page.paint.paint(colour, word));
    page.field("Why", &health::reason(health));
    // The latest warning usually explains the problem.
    let warning = events.iter().find(|event| event.severity == EventSeverity::Warning);
    if let Some(warning) = warning.filter(|_| health.state != HealthState::Online) {
        page.field("Last warning", &format!("{} ({} ago)", warning.message, age(&warning.time)));
    }
}

/// Adds the connection, versions and certificate of a proxy or zone to the page.
fn connected(page: &mut Page, overview: &Overview) {
    let connection = overview.connection();
    if let Some(since) = &connection.open_since {
        page.field("Connected", &format!("for {}", age(since)));
    }
    let envoy = Some(&connection.envoy_version).filter(|version| !version.is_empty());
    let envoy = envoy.map(|version| format!(", Envoy {version}")).unwrap_or_default();
    page.field("Version", format!("{}{envoy}", connection.version).trim_start_matches(", "));
    if connection.refused > 0 {
        page.field(
            "Refused",
            &format!("{} configurations since it connected: see the events", connection.refused),
        );
    }
    if let Some(certificate) = overview.dataplane_insight.as_ref().and_then(|insight| insight.mtls.as_ref())
        && let Some(end) = &certificate.certificate_expiration_time
    {
        page.field("Certificate", &format!("until {end}, by {}", certificate.issued_backend));
    }
}

fn proxies(selected: &[Value]) -> String {
    let mut names: Vec<&str> = selected.iter().take(NAMES).map(|proxy| meta(proxy).name).collect();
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
