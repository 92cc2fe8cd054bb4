//! `ursactl support-bundle`: writes one JSON file with the information that somebody else needs to diagnose a problem.
//!
//! The command reads a fixed list of routes, and the resources that everybody may read, so no Secrets. [`redact`] then removes whatever
//! is not known to be harmless. The bundle lists each part that could not be read, with the reason.
use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use clap::Args;
use hyper::Method;
use serde::Serialize;
use serde_json::{Value, json};
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::{Error, Result};
use ursa_model::Timestamp;
use ursa_runtime::version;

use super::check;
use crate::access::MeshArgs;
use crate::kinds::{Kind, Kinds};
use crate::terminal::{line, note, print_data};

mod redact;

/// The parts of the bundle that are a single response, with their routes.
const ANSWERS: [(&str, &str); 7] = [
    ("controlPlane", "/"),
    ("settings", "/config"),
    ("cluster", "/cluster"),
    ("services", "/_health/services"),
    ("traffic", "/traffic?size=1000"),
    ("alarms", "/traffic/alarms"),
    ("zoneRevisions", "/zones/_applied"),
];
/// The parts that are lists, with their routes.
const LISTS: [(&str, &str); 3] = [
    ("zones", "/zones/_overview"),
    ("proxies", "/dataplanes/_overview"),
    ("events", "/events?since=24h"),
];
/// The parts that are collected for each `--proxy`, with their routes relative to the proxy's path.
const OF_PROXY: [(&str, &str); 5] = [
    ("overview", "_overview"),
    ("configDump", "xds?include_eds=true"),
    ("clusters", "clusters"),
    ("stats", "stats?usedonly=true"),
    ("certificates", "certs"),
];
/// Maximum number of items of a list. Events are read newest first.
const MAX_ITEMS: usize = 10_000;
/// Maximum number of `--proxy` flags. The configuration of a single proxy can be many megabytes.
const MAX_PROXIES: usize = 20;

#[derive(Args, Clone, Debug)]
pub struct SupportBundleArgs {
    /// Also include the configuration and statistics of this proxy's Envoy; may be repeated
    #[arg(long = "proxy", value_name = "NAME")]
    proxies: Vec<String>,
    /// The file to write, which must not exist; `-` prints the bundle [default: ursa-support-TIME.json]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    pub place: MeshArgs,
}

#[derive(Default, Serialize)]
struct Bundle {
    created: String,
    ursactl: &'static str,
    /// The parts that could not be read or are incomplete, each with the reason.
    missing: BTreeMap<String, String>,
    parts: BTreeMap<String, Value>,
}

impl Bundle {
    fn add(&mut self, name: &str, part: Result<Value>) {
        match part {
            Ok(part) => drop(self.parts.insert(name.to_owned(), part)),
            Err(error) => drop(self.missing.insert(name.to_owned(), error.to_string())),
        }
    }

    fn add_list(&mut self, client: &mut BlockingClient, name: &str, path: &str) {
        let items = client.list(path, MAX_ITEMS);
        if items.as_ref().is_ok_and(|items| items.len() == MAX_ITEMS) {
            self.missing
                .insert(format!("{name}, in part"), format!("only the first {MAX_ITEMS} are included"));
        }
        self.add(name, items.map(Value::Array));
    }
}

/// Whether the bundle lists the resources of a kind. [`LISTS`] already has the proxies and the zones.
fn is_included(kind: &Kind) -> bool {
    let model = kind.name.parse::<ursa_model::Kind>().map(ursa_model::Kind::descriptor);
    !kind.has_overview() && model.is_ok_and(|model| !model.admin_only && !model.read_only)
}

/// Fetches one route. A plain text response becomes a list of lines.
fn read(client: &mut BlockingClient, path: &str) -> Result<Value> {
    let answer = client.call(Method::GET, path, None)?;
    Ok(if answer.body.is_null() {
        answer.text.lines().collect()
    } else {
        answer.body
    })
}

impl SupportBundleArgs {
    pub fn run(&self) -> Result<()> {
        if self.proxies.len() > MAX_PROXIES {
            return Err(Error::usage(format!("name at most {MAX_PROXIES} proxies")));
        }
        let bundle = self.collect()?;
        let text = serde_json::to_string_pretty(&bundle).map_err(|error| Error::failed(error.to_string()))? + "\n";
        for (part, why) in &bundle.missing {
            note(&line(&format!("The part {part} is missing: {why}")));
        }
        let default = || {
            format!(
                "ursa-support-{}.json",
                bundle.created.replace([':', '-'], "").split('.').next().unwrap_or_default()
            )
        };
        let path = self.output.clone().unwrap_or_else(|| default().into());
        if path.as_os_str() == "-" {
            return print_data(&text);
        }
        let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(|error| {
            Error::failed(format!(
                "cannot write {}: {error}; choose another file with --output",
                path.display()
            ))
        })?;
        note(&format!(
            "Wrote {} ({} KiB). Texts that could be secret are replaced with ***. It has the names and addresses of your services: read it before you send it.",
            path.display(),
            text.len().div_ceil(1024)
        ));
        Ok(())
    }

    fn collect(&self) -> Result<Bundle> {
        let (mut client, mesh) = self.place.open()?;
        let kinds = Kinds::read(&mut client)?;
        let mut bundle = Bundle {
            created: Timestamp::now().rfc3339(),
            ursactl: version::TEXT,
            ..Bundle::default()
        };
        // Read the named proxies first, so that a misspelt name fails before the slow requests.
        for name in &self.proxies {
            for target in kinds.targets(&["dataplanes".to_owned(), name.clone()], &mesh)? {
                let target = target.locate(&mut client, None)?;
                let path = target.kind.item(&target.mesh, target.name.as_deref().unwrap_or(name));
                client.get(&path).map_err(|error| error.about(format!("proxy {name}")))?;
                for (part, route) in OF_PROXY {
                    bundle.add(&format!("proxy/{name}/{part}"), read(&mut client, &format!("{path}/{route}")));
                }
            }
        }
        bundle.add("checks", check::all(&self.place.access).map(|checks| json!(checks)));
        for (name, path) in ANSWERS {
            bundle.add(name, read(&mut client, path));
        }
        for (name, path) in LISTS {
            bundle.add_list(&mut client, name, path);
        }
        for kind in kinds.all().iter().filter(|kind| is_included(kind)) {
            bundle.add_list(&mut client, &format!("{}{}", redact::RESOURCES, kind.path), &kind.list(""));
        }
        // Leave out the kinds that nobody uses, which are most.
        let is_unused = |name: &str, part: &Value| name.starts_with(redact::RESOURCES) && part.as_array().is_some_and(Vec::is_empty);
        bundle.parts.retain(|name, part| !is_unused(name, part));
        redact::bundle(&mut bundle.parts, &mut bundle.missing);
        Ok(bundle)
    }
}
