//! `ursactl get --watch`: lists resources, then shows each one that changes, until Ctrl-C.
//!
//! The control plane streams the changes. Tables of proxies and zones also show the connection state. For these types, the command also
//! watches the insight resources, and fetches the overview after each change. A resource is printed again only if its output has changed.
use std::collections::BTreeMap;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use serde_json::{Value, json};
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, Result};

use super::get::{ListOptions, filters, namespace_filter};
use crate::format::Format;
use crate::kinds::{Kind, Target, part};
use crate::resource::{self, NAMESPACE, label, meta};
use crate::table::{Cell, Table};
use crate::terminal::{Colour, Paint, line, print, print_data, width};
use crate::views;

/// Maximum number of queued changes. When the queue is full, reading from the connection pauses.
const QUEUE: usize = 256;

/// Identifies a resource by its mesh and name.
type Key = (String, String);

/// An event from a watched list.
enum WatchEvent {
    /// The complete list.
    Listed(BTreeMap<Key, Value>),
    Put(Key, Value),
    Deleted(Key),
}

/// A message of the control plane's stream of changes.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct Message {
    event: String,
    resource: Value,
    total: Option<u64>,
}

fn key(resource: &Value) -> Key {
    (meta(resource).mesh.to_owned(), meta(resource).name.to_owned())
}

/// Watches a list and sends its events to `news`. Returns the error that ended the watch.
fn follow(client: &mut BlockingClient, path: &str, news: &SyncSender<Result<WatchEvent>>) -> Error {
    let mut listed = BTreeMap::new();
    let ended = client.follow(path, |message| {
        let Message { event, resource, total } = typed(message)?;
        let told = match event.as_str() {
            "item" => {
                listed.insert(key(&resource), resource);
                return Ok(());
            }
            // A `mark` message with a `total` field ends the initial list. Other `mark` messages only report that nothing has changed.
            "mark" if total.is_some() => WatchEvent::Listed(std::mem::take(&mut listed)),
            "put" => WatchEvent::Put(key(&resource), resource),
            "delete" => WatchEvent::Deleted(key(&resource)),
            _ => return Ok(()),
        };
        // Sending fails only if the receiver was dropped, which means that the program is exiting.
        news.send(Ok(told)).map_err(|_| Error::failed("the output was closed"))
    });
    ended.err().unwrap_or_else(|| Error::failed("the control plane sends no changes"))
}

/// Prints the selected resources, and then every change.
pub(crate) fn watch(client: &mut BlockingClient, targets: Vec<Target>, shown: &ListOptions) -> Result<()> {
    let mut names = Vec::new();
    let mut first = None;
    for target in targets {
        let target = target.locate(client, shown.namespace.get())?;
        names.extend(target.name.clone());
        let one = first.get_or_insert_with(|| target.clone());
        if (&one.kind.name, &one.mesh) != (&target.kind.name, &target.mesh) {
            return Err(Error::usage("--watch shows resources of one type and mesh at a time"));
        }
    }
    let Some(target) = first else {
        return Err(Error::usage("the type is missing; `ursactl types` lists all"));
    };
    let filters = filters(&shown.selector)?.into_iter().chain(namespace_filter(&target, shown));
    let kind = target.kind;
    let mesh = if shown.all_meshes { String::new() } else { target.mesh };
    let labels: String = filters.map(|filter| format!("&{filter}")).collect();
    let list = kind.list(&mesh);
    let mut paths = vec![format!("{list}?watch=true{labels}")];
    let has_overview = matches!(shown.output, Format::Table | Format::Wide) && kind.has_overview();
    if has_overview {
        let insight = Kind {
            path: format!("{}-insights", kind.name.to_lowercase()),
            ..kind.clone()
        };
        paths.push(format!("{}?watch=true", insight.list(&mesh)));
    }
    let (news, told) = sync_channel(QUEUE);
    for path in paths {
        let (mut client, news) = (client.another()?, news.clone());
        thread::spawn(move || {
            let reason = follow(&mut client, &path, &news);
            let _ = news.send(Err(reason));
        });
    }
    let mut screen = Screen::new(&shown.output, &kind, mesh.is_empty(), has_overview);
    let wanted = |key: &Key| names.is_empty() || names.contains(&key.1);
    for news in told {
        let news = match news? {
            WatchEvent::Listed(_) if has_overview => {
                let all = client.list(&format!("{list}/_overview?{}", labels.trim_start_matches('&')), usize::MAX)?;
                WatchEvent::Listed(all.into_iter().map(|resource| (key(&resource), resource)).collect())
            }
            WatchEvent::Put(key, _) | WatchEvent::Deleted(key) if has_overview => {
                // Fetch this one resource through the list route, because only that route can filter by label.
                let path = format!("{}/_overview?name={}{labels}", kind.list(&key.0), part(&key.1));
                let found = client.list(&path, usize::MAX)?;
                match found.into_iter().find(|resource| meta(resource).name == key.1) {
                    Some(resource) => WatchEvent::Put(key, resource),
                    None => WatchEvent::Deleted(key),
                }
            }
            other => other,
        };
        match news {
            WatchEvent::Listed(all) => screen.list(all.into_iter().filter(|(key, _)| wanted(key)).collect())?,
            WatchEvent::Put(key, resource) if wanted(&key) => screen.put(key, resource)?,
            WatchEvent::Deleted(key) if wanted(&key) => screen.delete(&key)?,
            WatchEvent::Put(..) | WatchEvent::Deleted(_) => {}
        }
    }
    Ok(())
}

/// The resources that have been printed, and the table layout.
struct Screen<'a> {
    output: &'a Format,
    kind: &'a Kind,
    has_overview: bool,
    head: Vec<&'static str>,
    widths: Vec<usize>,
    is_listed: bool,
    known: BTreeMap<Key, Value>,
}

impl<'a> Screen<'a> {
    fn new(output: &'a Format, kind: &'a Kind, meshes: bool, has_overview: bool) -> Self {
        // A watch reports changes of resources, and the revision that a proxy runs is not a part of its resource.
        let mut head = views::head(kind, meshes, *output == Format::Wide);
        head.retain(|column| *column != "REVISION");
        Self {
            output,
            kind,
            has_overview,
            head,
            widths: Vec::new(),
            is_listed: false,
            known: BTreeMap::new(),
        }
    }

    /// Handles a complete list. After a reconnect it prints only the differences.
    fn list(&mut self, all: BTreeMap<Key, Value>) -> Result<()> {
        let gone: Vec<Key> = self.known.keys().filter(|key| !all.contains_key(*key)).cloned().collect();
        gone.iter().try_for_each(|key| self.delete(key))?;
        // The columns cannot change later, so the first list decides whether the table has a namespace column.
        if !self.is_listed && all.values().all(|resource| label(resource, NAMESPACE).is_empty()) {
            self.head.retain(|column| *column != "NAMESPACE");
        }
        let is_new = |(key, resource): &(Key, Value)| !self.known.get(key).is_some_and(|known| self.is_same(known, resource));
        let new: Vec<(Key, Value)> = all.into_iter().filter(is_new).collect();
        let is_first = !std::mem::replace(&mut self.is_listed, true);
        let change = |key: &Key| match self.known.contains_key(key) {
            _ if is_first => "",
            true => "changed",
            false => "new",
        };
        let rows: Vec<(&str, &Value)> = new.iter().map(|(key, resource)| (change(key), resource)).collect();
        self.show(&rows)?;
        self.known.extend(new);
        Ok(())
    }

    fn put(&mut self, key: Key, resource: Value) -> Result<()> {
        let change = match self.known.get(&key) {
            Some(known) if self.is_same(known, &resource) => "",
            Some(_) => "changed",
            None => "new",
        };
        if !change.is_empty() {
            self.show(&[(change, &resource)])?;
        }
        self.known.insert(key, resource);
        Ok(())
    }

    /// Whether a resource looks unchanged to the user. Overviews change constantly, so only their visible columns are compared,
    /// without the columns that show ages.
    fn is_same(&self, known: &Value, resource: &Value) -> bool {
        if !self.has_overview {
            return known == resource;
        }
        let seen = |column: &&'static str| !matches!(*column, "AGE" | "CHANGED" | "CONNECTED");
        let head: Vec<&'static str> = self.head.iter().copied().filter(seen).collect();
        views::row(self.kind, known, &head).eq(views::row(self.kind, resource, &head))
    }

    fn delete(&mut self, key: &Key) -> Result<()> {
        match self.known.remove(key) {
            Some(resource) => self.show(&[("deleted", &resource)]),
            None => Ok(()),
        }
    }

    fn show(&mut self, rows: &[(&str, &Value)]) -> Result<()> {
        if matches!(self.output, Format::Table | Format::Wide) {
            let mut table = Table::new(self.head.iter().copied().chain(["CHANGE"]));
            for (change, resource) in rows {
                let change = match *change {
                    "deleted" => Cell::from(change).colour(Colour::Red),
                    other => Cell::from(other),
                };
                table.row(views::row(self.kind, resource, &self.head).chain([change]));
            }
            return print(&table.render_below(&mut self.widths, width(), Paint::stdout()));
        }
        for (change, resource) in rows {
            let is_deleted = *change == "deleted";
            let name = format!("{}/{}", self.kind.name.to_lowercase(), meta(resource).name);
            match self.output {
                Format::Json => {
                    let event = if is_deleted { "delete" } else { "put" };
                    print_data(&format!("{}\n", json!({"event": event, "resource": resource})))?;
                }
                Format::JsonPath(template) => print_data(&template.render(resource)?)?,
                Format::Yaml if is_deleted => print_data(&format!("# {} is deleted\n---\n", line(&name)))?,
                Format::Yaml => print_data(&(resource::yaml(resource)? + "---\n"))?,
                _ => print(&format!("{}{}\n", line(&name), if is_deleted { " deleted" } else { "" }))?,
            }
        }
        Ok(())
    }
}
