//! `ursactl describe --type` and `inspect`: shows who may call whom, and which policy decides it.
use clap::Args;
use serde_json::{Value, json};
use ursa_api::inspect::{InspectedInboundRules, InspectedRule, InspectedRules, LayoutPort, ProxyLayout, ResourceMeta};
use ursa_ctl_client::client::{BlockingClient, MAX_PAGE_SIZE, typed};
use ursa_ctl_client::error::{Error, Result};
use ursa_model::kind::{dataplane_insight::DataplaneInsight, mesh_traffic_permission::PermissionMatch};
use ursa_model::on_demand::LoadedServices;

use super::get::{ListOptions, show};
use super::why::verdicts as verdicts_of;
use crate::access::MeshArgs;
use crate::kinds::{Kind, Kinds, Target};
use crate::namespace::NamespaceArg;
use crate::output::OutputArgs;
use crate::resource::{DISPLAY_NAME, NAMESPACE, ZONE, label, meta, reported_workload};
use crate::table::{Cell, Table};
use crate::terminal::{Colour, Paint, note, print, safe, warn, width};

mod admin;
mod envoy;

use envoy::{Details, View};

/// Maximum number of a service's proxies whose rules are read.
const PROXIES: usize = 20;
/// Maximum number of destinations for which `inspect` checks whether calls work. With more destinations, none is checked.
const SERVICES: usize = 20;
/// The policy type that allows or denies callers.
const PERMISSION: &str = "MeshTrafficPermission";

#[derive(Args, Clone, Debug)]
pub struct InspectArgs {
    /// `proxy NAME`: its allowed callers, its destinations and the policies that apply; `meshservice NAME`: its allowed callers; `meshtimeout NAME`
    /// or another policy: the proxies that it applies to
    #[arg(value_name = "TYPE [NAME]", required = true)]
    pub(super) words: Vec<String>,
    #[command(flatten)]
    pub(super) output: OutputArgs,
    #[command(flatten)]
    pub(super) namespace: NamespaceArg,
    #[command(flatten)]
    view: View,
    #[command(flatten)]
    details: Details,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl InspectArgs {
    /// Whether a flag asks for policies or for data of an Envoy.
    pub(super) fn has_view(&self) -> bool {
        self.view.is_chosen() || self.details != Details::default()
    }

    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let kinds = Kinds::read(&mut client)?;
        let targets = kinds.targets(&self.words, &mesh)?;
        if self.view.admin && !matches!(&targets[..], [Target { name: Some(_), .. }]) {
            return Err(Error::usage("--admin needs one proxy: `ursactl describe proxy NAME --admin`"));
        }
        for (number, target) in targets.into_iter().enumerate() {
            let target = &target.locate(&mut client, self.namespace.get())?;
            let Some(name) = &target.name else {
                let mut target = target.clone();
                // The status of a mesh is in its MeshInsight, so list that type instead.
                if target.kind.name == "Mesh" {
                    target.kind = kinds.find("MeshInsight")?.clone();
                }
                show(
                    &mut client,
                    vec![target],
                    &ListOptions::new(self.output.format(), &self.namespace),
                    None,
                )?;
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

    fn proxy(&self, client: &mut BlockingClient, target: &Target, path: &str, title: &str) -> Result<()> {
        if self.view.show(&self.details, client, path)? {
            return Ok(());
        }
        let rules = client.get(&format!("{path}/_rules"))?;
        let layout = client.get(&format!("{path}/_layout"))?;
        // This request fails if the proxy is offline, its zone runs Kuma, or the user lacks access. In that case the output
        // lists all services that the proxy may call, taken from the `_layout` response.
        let loaded = client.read_as::<LoadedServices>(&format!("{path}/_destinations")).ok();
        if self.output.is_data() {
            return self
                .output
                .print(&json!({"rules": rules, "layout": layout, "destinations": loaded}));
        }
        let (rules, layout): (InspectedRules, ProxyLayout) = (typed(&rules)?, typed(&layout)?);
        let paint = Paint::stdout();
        let mut out = format!("{}\n", paint.paint(Colour::Bold, &safe(title)));
        // The global control plane knows whether the proxy has a certificate, but only the zone knows the proxy's SPIFFE ID.
        let overview = client.get(&format!("{path}/_overview"))?;
        let insight: Option<DataplaneInsight> = typed(&overview["dataplaneInsight"])?;
        let certified = insight.unwrap_or_default().mtls.is_some_and(|mtls| !mtls.issued_backend.is_empty());
        let identity = match layout.spiffe_id.as_deref().unwrap_or_default() {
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
        let outbounds = layout.outbounds.iter().filter_map(|outbound| match &loaded {
            Some(loaded) => Some((outbound, cause(loaded, &outbound.kri)?)),
            None => Some((outbound, "")),
        });
        let (outbounds, causes): (Vec<&LayoutPort>, Vec<&str>) = outbounds.unzip();
        let services: Vec<&str> = outbounds.iter().map(|outbound| outbound.kri.as_str()).collect();
        let verdicts = Some(services.as_slice()).filter(|services| services.len() <= SERVICES);
        let verdicts = verdicts.and_then(|services| verdicts_of(client, &target.mesh, meta(&overview).name, services));
        out += &section("Destinations", destinations(&outbounds, &causes, verdicts.as_deref()), "Nothing.");
        if loaded.is_some() {
            out += "Other services are loaded at their first call.\n";
        }
        out += &section("Policies that apply", policies(&rules), "None.");
        print(&out)?;
        rules.warnings.iter().for_each(|warning| warn(warning));
        Ok(())
    }

    fn service(&self, client: &mut BlockingClient, kinds: &Kinds, target: &Target, path: &str, title: &str) -> Result<()> {
        let proxies = client.list(&format!("{path}/_dataplanes"), MAX_PAGE_SIZE)?;
        if self.output.is_data() {
            return self.output.print(&json!({"total": proxies.len(), "items": proxies}));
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
            let name = meta(proxy).name;
            let rules = client.read_as(&format!("{}/_rules", kind.item(&target.mesh, name)))?;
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
        note("Timeouts, retries and routes apply at each caller: `ursactl describe proxy CALLER --type policies` shows them.");
        Ok(())
    }

    fn policy(&self, client: &mut BlockingClient, path: &str, title: &str) -> Result<()> {
        let proxies = client.list(&format!("{path}/_resources/dataplanes"), usize::MAX)?;
        if self.output.is_data() {
            return self.output.print(&json!({"total": proxies.len(), "items": proxies}));
        }
        if proxies.is_empty() {
            note(&format!("{title} applies to no proxy at the moment."));
            return Ok(());
        }
        let mut table = Table::new(["PROXY", "ZONE", "WORKLOAD"]);
        for proxy in &proxies {
            table.row([meta(proxy).name, label(proxy, ZONE), reported_workload(proxy)].map(Cell::from));
        }
        print(&table.without_empty().render(width(), Paint::stdout()))
    }
}

/// Lists the policies from which the rules come.
fn by<'a>(rules: impl IntoIterator<Item = &'a InspectedRule>) -> String {
    names(rules.into_iter().flat_map(|rule| &rule.origin).map(|origin| &origin.resource_meta))
}

fn names<'a>(policies: impl IntoIterator<Item = &'a ResourceMeta>) -> String {
    let mut names = Vec::from_iter(policies.into_iter().map(|policy| policy.name.as_str()));
    names.dedup();
    names.join(", ")
}

/// Returns a row for each permission entry: port, caller, decision, and the policy that made the decision.
fn permissions(rules: &InspectedRules) -> Vec<[String; 4]> {
    let mut found = Vec::new();
    let of_kind = rules.rules.iter().filter(|rules| rules.kind == PERMISSION);
    for InspectedInboundRules { inbound, rules } in of_kind.flat_map(|rules| &rules.inbound_rules) {
        for (rule, conf) in rules.iter().flat_map(|rule| rule.conf.iter().map(move |conf| (rule, conf))) {
            let row = |caller: &str, how: &str| [inbound.port.to_string(), caller.to_owned(), how.to_owned(), by([rule])];
            found.extend(conf.get("externalAuth").map(|_| row("everybody", "checked by a service")));
            for (list, how) in [
                ("deny", "denied"),
                ("allow", "allowed"),
                ("allowWithShadowDeny", "allowed, would be denied"),
            ] {
                found.extend(conf[list].as_array().into_iter().flatten().map(|entry| row(&caller(entry), how)));
            }
        }
    }
    found
}

/// Formats a permission entry: the callers that it matches and, if it is limited to certain requests, those requests.
/// An entry with a condition that this version does not know is printed as JSON, so that it does not seem to match more.
fn caller(entry: &Value) -> String {
    let Some(access) = typed::<PermissionMatch>(entry).ok().filter(|access| json!(access) == *entry) else {
        return entry.to_string();
    };
    let identity = match &access.spiffe_id {
        Some(_) => access.identity(),
        None if access.sni.is_some() => json!(access.caller()).to_string(),
        None => "everybody".to_owned(),
    };
    match access.names_requests() {
        true => format!("{identity}: {}", access.requests()),
        false => identity,
    }
}

fn callers(rules: &InspectedRules) -> Table {
    let mut table = Table::new(["PORT", "CALLER", "", "BY"]);
    for row in permissions(rules) {
        table.row(row.iter().map(Cell::from));
    }
    table
}

/// Returns the reason why an on-demand proxy has loaded the service that `port` belongs to. Returns `None` if the proxy has not loaded that
/// service.
fn cause(loaded: &LoadedServices, port: &str) -> Option<&'static str> {
    // A prefix match finds the service, because the KRI (Kuma resource identifier) of a port is the KRI of its service followed by the
    // port's section name.
    let service = loaded.all().find(|service| port.starts_with(&service.kri))?;
    Some(service.cause.text())
}

/// Formats a proxy's destinations. For each outbound, `causes` says why the proxy has loaded it, and `verdicts` says whether
/// calls to it work.
fn destinations(outbounds: &[&LayoutPort], causes: &[&str], verdicts: Option<&[String]>) -> Table {
    let mut table = Table::new(["SERVICE", "ZONE", "PORT", "PROTOCOL", "LOADED BECAUSE", "WORKS"]).with_text();
    for (number, outbound) in outbounds.iter().enumerate() {
        // A KRI has the form kri_<type>_<mesh>_<zone>_<namespace>_<name>_<section>.
        let kri: Vec<&str> = outbound.kri.split('_').collect();
        let of = |index: usize| kri.get(index).copied().unwrap_or_default();
        let verdict = verdicts.and_then(|verdicts| verdicts.get(number));
        table.row([
            of(5).into(),
            of(3).into(),
            outbound.port.to_string().into(),
            outbound.protocol.as_deref().unwrap_or_default().into(),
            causes.get(number).copied().unwrap_or_default().into(),
            verdict.map_or_else(Cell::default, Cell::from),
        ]);
    }
    table
}

/// Formats a service as the commands accept it: `[ZONE/]NAME[.NAMESPACE]`.
fn service_name(service: &ResourceMeta) -> String {
    let label = |key: &str| service.labels.get(key);
    let zone = label(ZONE).map(|zone| format!("{zone}/")).unwrap_or_default();
    let namespace = label(NAMESPACE).map(|namespace| format!(".{namespace}")).unwrap_or_default();
    format!("{zone}{}{namespace}", label(DISPLAY_NAME).unwrap_or(&service.name))
}

/// Lists each policy type with where it applies and the policies that contribute to it.
fn policies(rules: &InspectedRules) -> Table {
    let mut table = Table::new(["TYPE", "WHERE", "FROM"]);
    for of_kind in &rules.rules {
        let mut row = |place: &str, from: String| table.row([of_kind.kind.as_str(), place.trim_end(), &from].map(Cell::from));
        for to in &of_kind.to_resource_rules {
            let place = format!("calls to {} {}", service_name(&to.resource_meta), to.resource_section_name);
            row(if to.resource_meta.kind == "Mesh" { "every call" } else { &place }, by([&to.rule]));
        }
        for InspectedInboundRules { inbound, rules } in &of_kind.inbound_rules {
            row(&format!("inbound {}", inbound.port), by(rules));
        }
        if let Some(rule) = &of_kind.proxy_rule {
            row("the proxy", names(&rule.origin));
        }
    }
    table
}
