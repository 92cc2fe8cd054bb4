//! `ursactl inspect`: shows who may call whom, and which policy decides it.
use clap::Args;
use serde_json::{Value, json};
use ursa_ctl_client::client::{Client, PAGE};
use ursa_ctl_client::error::{Error, Result};
use ursa_model::on_demand::Loaded;

use super::get::{ListOptions, show};
use super::why::verdicts as verdicts_of;
use crate::access::InMesh;
use crate::kinds::{Kind, Kinds, Target};
use crate::resource::{items, json as as_json, text};
use crate::table::{Cell, Table};
use crate::terminal::{Colour, Paint, note, print, print_data, safe, width};

mod envoy;

use envoy::{Details, View};

/// Maximum number of a service's proxies whose rules are read.
const PROXIES: usize = 20;
/// Maximum number of destinations for which `inspect` checks whether calls work. With more destinations, none is checked.
const SERVICES: usize = 20;
/// The policy type that allows or denies callers.
const PERMISSION: &str = "MeshTrafficPermission";

#[derive(Args, Clone, Debug)]
pub struct Inspect {
    /// `proxy NAME`: its allowed callers, its destinations and the policies that apply; `meshservice NAME`: its allowed callers; `meshtimeout NAME`
    /// or another policy: the proxies that it applies to
    #[arg(value_name = "TYPE [NAME]", required = true)]
    words: Vec<String>,
    /// Print the API response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    view: View,
    #[command(flatten)]
    details: Details,
    #[command(flatten)]
    pub place: InMesh,
}

impl Inspect {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let kinds = Kinds::read(&mut client)?;
        let targets = kinds.targets(&self.words, &mesh)?;
        for (number, target) in targets.into_iter().enumerate() {
            let target = &target.locate(&mut client)?;
            let Some(name) = &target.name else {
                let mut target = target.clone();
                // The status of a mesh is in its MeshInsight, so list that type instead.
                if target.kind.name == "Mesh" {
                    target.kind = kinds.find("MeshInsight")?.clone();
                }
                show(&mut client, vec![target], &ListOptions::default(), None)?;
                continue;
            };
            if number > 0 {
                print("\n")?;
            }
            let path = target.kind.item(&target.mesh, name);
            let title = target.kind.title(&target.mesh, name);
            let done = match target.kind.name.as_str() {
                "Dataplane" => self.proxy(&mut client, target, &path, &title),
                _ if self.view.is_of_envoy() => Err(Error::usage("only a proxy has an Envoy".to_owned())),
                "MeshService" => self.service(&mut client, &kinds, target, &path, &title),
                _ if target.kind.policy.is_some() => self.policy(&mut client, &path, &title),
                _ => Err(Error::usage(format!(
                    "inspect is for proxies, MeshServices and policies; `ursactl describe {} {name}` shows the rest",
                    target.kind.path
                ))),
            };
            done.map_err(|error| error.about(title))?;
        }
        Ok(())
    }

    fn proxy(&self, client: &mut Client, target: &Target, path: &str, title: &str) -> Result<()> {
        if self.view.show(&self.details, client, path)? {
            return Ok(());
        }
        let rules = client.get(&format!("{path}/_rules"))?;
        let layout = client.get(&format!("{path}/_layout"))?;
        // This request fails if the proxy is offline, its zone runs an older version, or the user lacks access. In that case the output
        // lists all services that the proxy may call, taken from the `_layout` response.
        let loaded = client.read_as::<Loaded>(&format!("{path}/_destinations")).ok();
        if self.json {
            return print_data(&as_json(&json!({"rules": rules, "layout": layout, "destinations": loaded}))?);
        }
        let paint = Paint::stdout();
        let mut out = format!("{}\n", paint.paint(Colour::Bold, &safe(title)));
        // The global control plane knows whether the proxy has a certificate, but only the zone knows the proxy's SPIFFE ID.
        let overview = client.get(&format!("{path}/_overview"))?;
        let certified = !text(&overview, "/dataplaneInsight/mTLS/issuedBackend").is_empty();
        let identity = match text(&layout, "/spiffeId") {
            "" if certified => "it has a certificate; ask the control plane of its zone for the identity",
            "" => "none: its traffic is in plain text",
            id => id,
        };
        out += &format!("Identity: {}\n", safe(identity));
        let section = |name: &str, table: Table, none: &str| {
            let text = if table.is_empty() {
                format!("{none}\n")
            } else {
                table.without_empty().render(width(), paint)
            };
            format!("\n{}\n{text}", paint.paint(Colour::Bold, name))
        };
        let nobody = if !certified {
            "Everybody: it has no identity that could be checked."
        } else {
            "Nobody: no MeshTrafficPermission allows any caller."
        };
        out += &section("Who may call it", callers(&rules), nobody);
        let loaded = loaded.filter(|loaded| loaded.on_demand);
        let outbounds = items(&layout, "/outbounds").iter().filter_map(|outbound| match &loaded {
            Some(loaded) => Some((outbound, cause(loaded, text(outbound, "/kri"))?)),
            None => Some((outbound, "")),
        });
        let (outbounds, causes): (Vec<&Value>, Vec<&str>) = outbounds.unzip();
        let services: Vec<&str> = outbounds.iter().map(|outbound| text(outbound, "/kri")).collect();
        let verdicts = Some(services.as_slice()).filter(|services| services.len() <= SERVICES);
        let verdicts = verdicts.and_then(|services| verdicts_of(client, &target.mesh, text(&overview, "/name"), services));
        out += &section("Destinations", destinations(&outbounds, &causes, verdicts.as_deref()), "Nothing.");
        if loaded.is_some() {
            out += "Other services are loaded at their first call.\n";
        }
        out += &section("Policies that apply", policies(&rules), "None.");
        print(&out)?;
        for warning in items(&rules, "/warnings") {
            crate::terminal::warn(warning.as_str().unwrap_or_default());
        }
        Ok(())
    }

    fn service(&self, client: &mut Client, kinds: &Kinds, target: &Target, path: &str, title: &str) -> Result<()> {
        let proxies = client.list(&format!("{path}/_dataplanes"), PAGE)?;
        if self.json {
            return print_data(&as_json(&json!({"total": proxies.len(), "items": proxies}))?);
        }
        let paint = Paint::stdout();
        print(&format!("{}\n", paint.paint(Colour::Bold, &safe(title))))?;
        if proxies.is_empty() {
            note("The service has no proxies.");
            return Ok(());
        }
        let kind: &Kind = kinds.find("Dataplane")?;
        let mut table = Table::new(["PROXY", "PORT", "CALLER", "", "BY"]);
        for proxy in proxies.iter().take(PROXIES) {
            let name = text(proxy, "/name");
            let rules = client.get(&format!("{}/_rules", kind.item(&target.mesh, name)))?;
            let all = permissions(&rules);
            if all.is_empty() {
                table.row([name.into(), "".into(), "nobody, or everybody if it has no identity".into()]);
            }
            for [port, caller, how, by] in all {
                table.row([name.into(), port.into(), caller.into(), how.into(), by.into()]);
            }
        }
        print(&table.without_empty().render(width(), paint))?;
        if proxies.len() > PROXIES {
            note(&format!("There are {} proxies; these are the first {PROXIES}.", proxies.len()));
        }
        Ok(())
    }

    fn policy(&self, client: &mut Client, path: &str, title: &str) -> Result<()> {
        let proxies = client.list(&format!("{path}/_resources/dataplanes"), usize::MAX)?;
        if self.json {
            return print_data(&as_json(&json!({"total": proxies.len(), "items": proxies}))?);
        }
        if proxies.is_empty() {
            note(&format!("{title} applies to no proxy at the moment."));
            return Ok(());
        }
        let mut table = Table::new(["PROXY", "ZONE", "WORKLOAD"]);
        for proxy in &proxies {
            let label = |name| crate::resource::label(proxy, name);
            table.row([
                text(proxy, "/name").into(),
                label("kuma.io/zone").into(),
                label("kuma.io/workload").into(),
            ]);
        }
        print(&table.without_empty().render(width(), Paint::stdout()))
    }
}

fn by(origins: &[Value]) -> String {
    let names = origins.iter().map(|origin| {
        let meta = origin.get("resourceMeta").unwrap_or(origin);
        text(meta, "/name")
    });
    let mut names: Vec<&str> = names.collect();
    names.dedup();
    names.join(", ")
}

/// Returns a row for each permission entry: port, caller, decision, and the policy that made the decision.
fn permissions(rules: &Value) -> Vec<[String; 4]> {
    let mut found = Vec::new();
    let of_kind = items(rules, "/rules").iter().filter(|rules| text(rules, "/type") == PERMISSION);
    for inbound in of_kind.flat_map(|rules| items(rules, "/inboundRules")) {
        let port = inbound["inbound"]["port"].to_string();
        for rule in items(inbound, "/rules") {
            let by = by(items(rule, "/origin"));
            for conf in items(rule, "/conf") {
                if conf.get("externalAuth").is_some() {
                    found.push([port.clone(), "everybody".to_owned(), "checked by a service".to_owned(), by.clone()]);
                }
                for (field, how) in [
                    ("deny", "denied"),
                    ("allow", "allowed"),
                    ("allowWithShadowDeny", "allowed, would be denied"),
                ] {
                    for matching in items(conf, &format!("/{field}")) {
                        found.push([port.clone(), caller(matching), how.to_owned(), by.clone()]);
                    }
                }
            }
        }
    }
    found
}

/// Formats a permission entry: the callers that it matches and, if it is limited to certain requests, those requests.
fn caller(entry: &Value) -> String {
    let access = serde_json::from_value::<ursa_model::kind::mesh_traffic_permission::Access>(entry.clone());
    match access.ok().filter(|access| access.names_requests()) {
        Some(access) => format!("{}: {}", identity(&serde_json::json!(access.caller())), access.requests()),
        None => identity(entry),
    }
}

/// Formats a caller match as `spiffe://…`, with a trailing star for a prefix match.
fn identity(matching: &Value) -> String {
    let id = &matching["spiffeID"];
    match (text(id, "/type"), text(id, "/value")) {
        (_, "") if matching.as_object().is_some_and(serde_json::Map::is_empty) => "everybody".to_owned(),
        (_, "") => matching.to_string(),
        ("Prefix", value) => format!("{value}*"),
        (_, value) => value.to_owned(),
    }
}

fn callers(rules: &Value) -> Table {
    let mut table = Table::new(["PORT", "CALLER", "", "BY"]);
    for row in permissions(rules) {
        table.row(row.iter().map(Cell::from));
    }
    table
}

/// Returns the reason why an on-demand proxy has loaded the service that `port` belongs to. Returns `None` if the proxy has not loaded that
/// service.
fn cause(loaded: &Loaded, port: &str) -> Option<&'static str> {
    // A prefix match finds the service, because the KRI (Kuma resource identifier) of a port is the KRI of its service followed by the
    // port's section name.
    let service = loaded.items.iter().find(|service| port.starts_with(&service.kri))?;
    Some(service.cause.text())
}

/// Formats a proxy's destinations. For each outbound, `causes` says why the proxy has loaded it, and `verdicts` says whether
/// calls to it work.
fn destinations(outbounds: &[&Value], causes: &[&str], verdicts: Option<&[String]>) -> Table {
    let mut table = Table::new(["SERVICE", "ZONE", "PORT", "PROTOCOL", "LOADED BECAUSE", "WORKS"]).with_text();
    for (number, outbound) in outbounds.iter().enumerate() {
        // A KRI has the form kri_<type>_<mesh>_<zone>_<namespace>_<name>_<section>.
        let kri: Vec<&str> = text(outbound, "/kri").split('_').collect();
        let of = |index: usize| kri.get(index).copied().unwrap_or_default();
        let verdict = verdicts.and_then(|verdicts| verdicts.get(number));
        table.row([
            of(5).into(),
            of(3).into(),
            outbound["port"].to_string().into(),
            text(outbound, "/protocol").into(),
            causes.get(number).copied().unwrap_or_default().into(),
            verdict.map_or_else(Cell::default, Cell::from),
        ]);
    }
    table
}

/// Lists each policy type with where it applies and the policies that contribute to it.
fn policies(rules: &Value) -> Table {
    let mut table = Table::new(["TYPE", "WHERE", "FROM"]);
    for of_kind in items(rules, "/rules") {
        let kind = text(of_kind, "/type");
        for rule in items(of_kind, "/toResourceRules") {
            let to = match text(rule, "/resourceMeta/type") {
                "Mesh" => "every call".to_owned(),
                _ => format!(
                    "calls to {} {}",
                    text(rule, "/resourceMeta/name"),
                    text(rule, "/resourceSectionName")
                ),
            };
            table.row([kind.into(), to.trim_end().into(), by(items(rule, "/origin")).into()]);
        }
        for inbound in items(of_kind, "/inboundRules") {
            let origins: Vec<Value> = items(inbound, "/rules")
                .iter()
                .flat_map(|rule| items(rule, "/origin"))
                .cloned()
                .collect();
            table.row([
                kind.into(),
                format!("inbound {}", inbound["inbound"]["port"]).into(),
                by(&origins).into(),
            ]);
        }
        if let Some(rule) = of_kind.get("proxyRule") {
            table.row([kind.into(), "the proxy".into(), by(items(rule, "/origin")).into()]);
        }
    }
    table
}
