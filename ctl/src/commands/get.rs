//! `ursactl get`, `proxies` and `types`: lists resources, or shows single ones.
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_api::lists::ItemList;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::LostProxy;
use ursa_diagnosis::health::{HealthState, HealthStatus};

use super::alarms;
use super::events::EventsArgs;
use super::watch::watch;
use crate::access::{ConnectionArgs, MeshArgs};
use crate::format::{Format, FormatParser};
use crate::health;
use crate::kinds::{Kind, Kinds, Target, part};
use crate::namespace::NamespaceArg;
use crate::output::OutputArgs;
use crate::resource::{NAMESPACE, are_in_several_meshes};
use crate::table::{Cell, Table};
use crate::terminal::{Paint, line, note, print, print_data, warn, width};
use crate::views;

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ListOptions {
    /// Output format
    #[arg(short, long, value_name = "FORM", default_value = "table", default_value_if("json", "true", "json"), value_parser = FormatParser)]
    pub output: Format,
    /// Short for `-o json`
    #[arg(long = "json", id = "json", conflicts_with = "output")]
    _json: bool,
    #[command(flatten)]
    pub namespace: NamespaceArg,
    /// List the resources of all meshes
    #[arg(short = 'A', long, alias = "all-namespaces")]
    pub all_meshes: bool,
    /// Only resources with these labels; separate several with commas
    #[arg(short = 'l', long, value_name = "LABEL=VALUE")]
    pub selector: Vec<String>,
    /// Keep printing changes until Ctrl-C
    #[arg(short, long)]
    pub watch: bool,
    /// Whether policies of all types share one table.
    #[arg(skip)]
    merges_policies: bool,
    /// Whether data has the health of proxies, zones and services, as tables do.
    #[arg(skip)]
    has_health: bool,
}

impl ListOptions {
    /// Returns the options of a plain list, for the commands that print one in place of their own report.
    pub(super) fn new(output: Format, namespace: &NamespaceArg) -> Self {
        Self {
            output,
            namespace: namespace.clone(),
            ..Self::default()
        }
    }

    /// Adds the health of proxies, zones and services to JSON and YAML. `apply` does not accept that form.
    pub(super) fn with_health(self) -> Self {
        Self { has_health: true, ..self }
    }
}

#[derive(Args, Clone, Debug)]
pub struct GetArgs {
    /// The types or resources to list: `services`, `policies`, `events`, `alarms`, `service west/orders`, `zones,meshes`, `meshtimeout/a zone/b`
    #[arg(value_name = "TYPE [NAME]", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    shown: ListOptions,
    /// Show the state at this revision, or at a time such as 2026-01-31T10:00:00Z
    #[arg(long, value_name = "REVISION", conflicts_with = "watch")]
    revision: Option<String>,
    #[command(flatten)]
    pub place: MeshArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ProxiesArgs {
    /// Only these proxies
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Say that these lost proxies are gone for good, so that no wait counts them. NAME can also be a workload, or ZONE/NAME
    #[arg(long, requires = "names", conflicts_with_all = ["output", "json", "namespace", "all_meshes", "selector", "watch"])]
    pub forget: bool,
    #[command(flatten)]
    shown: ListOptions,
    #[command(flatten)]
    pub place: MeshArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ApiResourcesArgs {
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

impl GetArgs {
    pub fn run(&self) -> Result<()> {
        let (first, rest) = self
            .words
            .split_first()
            .map_or(("", &[][..]), |(first, rest)| (first.as_str(), rest));
        let word = first.to_ascii_lowercase();
        let ListOptions { namespace, watch, .. } = &self.shown;
        match word.as_str() {
            "events" | "event" | "ev" => EventsArgs::of_get(rest, *watch, namespace, self.report_output("events")?, &self.place).run(),
            "alarms" | "alarm" if *watch || namespace.get().is_some() || !rest.is_empty() => {
                Err(Error::usage("`get alarms` lists all alarms once: leave out names, -n and --watch"))
            }
            "alarms" | "alarm" => alarms::list(&self.place.access, false, self.report_output("alarms")?),
            word => self.resources(matches!(word, "policies" | "policy") && rest.is_empty()),
        }
    }

    /// Returns the output format for `what`, which are not resources. Fails if a flag needs resources.
    fn report_output(&self, what: &str) -> Result<OutputArgs> {
        if self.revision.is_some() || !self.shown.selector.is_empty() {
            return Err(Error::usage(format!(
                "{what} have no labels or revisions; `ursactl {what} --help` shows their filters"
            )));
        }
        OutputArgs::of_list(&self.shown.output, what)
    }

    fn resources(&self, all_policies: bool) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let kinds = Kinds::read(&mut client)?;
        let policies = kinds
            .all()
            .iter()
            .filter(|kind| kind.policy.is_some())
            .map(|kind| kind.name.as_str());
        let targets = match all_policies {
            true => kinds.targets(&[Vec::from_iter(policies).join(",")], &mesh)?,
            false => kinds.targets(&self.words, &mesh)?,
        };
        let shown = ListOptions {
            merges_policies: all_policies,
            ..self.shown.clone()
        };
        show(&mut client, targets, &shown, self.revision.as_deref())
    }
}

impl ProxiesArgs {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        if self.forget {
            return self.names.iter().try_for_each(|name| forget(&mut client, &mesh, name));
        }
        let kinds = Kinds::read(&mut client)?;
        let words: Vec<String> = std::iter::once("dataplanes".to_owned()).chain(self.names.iter().cloned()).collect();
        show(&mut client, kinds.targets(&words, &mesh)?, &self.shown, None)
    }
}

fn forget(client: &mut BlockingClient, mesh: &str, name: &str) -> Result<()> {
    let end = name
        .split_once('/')
        .map_or_else(|| part(name), |(zone, name)| format!("{}?zone={}", part(name), part(zone)));
    let answer = client.call(Method::DELETE, &format!("/meshes/{}/_lost-proxies/{end}", part(mesh)), None)?;
    let forgotten = typed::<ItemList<LostProxy>>(&answer.body)?.items;
    if forgotten.is_empty() {
        let advice = "A proxy is lost a minute after it has disconnected. If its Dataplane stays, delete that in its zone";
        return Err(Error::new(
            FailureExitCode::NotFound,
            format!("mesh {mesh} has no lost proxy {name}. {advice}"),
        ));
    }
    for one in forgotten {
        note(&line(&format!("{} in {} is forgotten.", one.name_in_zone(), one.zone)));
    }
    Ok(())
}

impl ApiResourcesArgs {
    pub fn run(&self) -> Result<()> {
        let mut client = self.access.open()?;
        let kinds = Kinds::read(&mut client)?;
        if self.output.is_data() {
            return self.output.print(&json!({"items": kinds.all()}));
        }
        let mut table = Table::new(["TYPE", "SHORT", "IN A MESH", "READ ONLY", "POLICY"]);
        let yes = |is: bool| Cell::from(if is { "yes" } else { "" });
        for kind in kinds.all() {
            table.row([
                Cell::from(&kind.name),
                Cell::from(&kind.short_name),
                yes(kind.is_in_mesh()),
                yes(kind.read_only),
                yes(kind.policy.is_some()),
            ]);
        }
        print(&table.render(width(), Paint::stdout()))
    }
}

/// Builds the query for label selectors such as `team=a,stage=b`.
pub(super) fn filters(selectors: &[String]) -> Result<Vec<String>> {
    let all = selectors
        .iter()
        .flat_map(|text| text.split(','))
        .filter(|text| !text.trim().is_empty());
    let filter = |text: &str| {
        let (name, value) = text
            .split_once('=')
            .filter(|(name, _)| !name.trim().is_empty() && !name.contains(['!', '<', '>']))
            .ok_or_else(|| Error::usage(format!("--selector {text:?} is not LABEL=VALUE")))?;
        // kubectl also accepts `==`.
        let value = value.strip_prefix('=').unwrap_or(value);
        Ok(format!("filter%5Blabels.{}%5D={}", part(name.trim()), part(value.trim())))
    };
    all.map(filter).collect()
}

/// Builds the query for the namespace of a list. As in kubectl, a type that belongs to no namespace ignores it.
pub(super) fn namespace_filter(target: &Target, shown: &ListOptions) -> Option<String> {
    let namespace = shown
        .namespace
        .get()
        .filter(|_| target.name.is_none() && target.kind.is_in_mesh())?;
    Some(format!("filter%5Blabels.{}%5D={}", part(NAMESPACE), part(namespace)))
}

/// Prints resources in the requested format. With `--watch` it keeps printing changes.
pub(crate) fn show(client: &mut BlockingClient, targets: Vec<Target>, shown: &ListOptions, revision: Option<&str>) -> Result<()> {
    if shown.watch {
        return watch(client, targets, shown);
    }
    let mut query = filters(&shown.selector)?;
    for target in targets.iter().filter(|target| target.name.is_some()) {
        if !query.is_empty() {
            return Err(Error::usage("--selector filters a list: leave out the selector or the name"));
        }
        if shown.all_meshes && target.kind.is_in_mesh() {
            warn(&format!(
                "--all-meshes has no effect with a name: only mesh {} is read",
                target.mesh
            ));
        }
    }
    query.extend(revision.map(|revision| format!("revision={}", part(revision))));
    let is_table = matches!(shown.output, Format::Table | Format::Wide);
    let has_health = (is_table || shown.has_health) && revision.is_none();
    let single = matches!(targets.as_slice(), [Target { name: Some(_), .. }]);
    let mut groups: Vec<(Target, Vec<Value>)> = Vec::new();
    for mut target in targets {
        // A resource of an earlier revision may no longer exist, so its plain name is taken as the stored name.
        let namespace = shown.namespace.get();
        if revision.is_none() || namespace.is_some() || target.name.as_ref().is_some_and(|name| name.contains('/')) {
            target = target.locate(client, namespace)?;
        }
        let query = Vec::from_iter(query.iter().cloned().chain(namespace_filter(&target, shown))).join("&");
        let query = if query.is_empty() { query } else { format!("?{query}") };
        let overview = if has_health && target.kind.has_overview() {
            "/_overview"
        } else {
            ""
        };
        let mut found = match &target.name {
            Some(name) => {
                let title = target.kind.title(&target.mesh, name);
                vec![
                    client
                        .get(&(target.kind.item(&target.mesh, name) + overview + &query))
                        .map_err(|error| error.about(title))?,
                ]
            }
            None => {
                let mesh = if shown.all_meshes { "" } else { target.mesh.as_str() };
                client.list(&(target.kind.list(mesh) + overview + &query), usize::MAX)?
            }
        };
        let mesh = if shown.all_meshes { "" } else { target.mesh.as_str() };
        match target.kind.name.as_str() {
            _ if !has_health => {}
            // Also list the proxies that have recently disappeared, unless there is a label selector. Their labels are no longer known, so
            // a selector cannot match them.
            "Dataplane" if target.name.is_none() && query.is_empty() => found.extend(lost_proxies(client, &target.kind.list(mesh))),
            kind => health::judge(client, kind, mesh, &mut found)?,
        }
        if has_health && target.kind.name == "Dataplane" {
            crate::revisions::add(client, &mut found);
        }
        // Resources of the same type share one table.
        match groups
            .last_mut()
            .filter(|(last, _)| last.kind == target.kind && target.name.is_some())
        {
            Some((_, resources)) => resources.extend(found),
            None => groups.push((target, found)),
        }
    }
    match &shown.output {
        Format::Table | Format::Wide if shown.merges_policies => tables(merged_policies(&groups).as_slice(), shown),
        Format::Table | Format::Wide => tables(&groups, shown),
        format => {
            let all = Vec::from_iter(groups.iter().flat_map(|(_, resources)| resources));
            print_data(&format.render(&all, single, shown.all_meshes)?)
        }
    }
}

/// Returns a table row for each proxy that the control plane reports as lost in the last day (route `_lost`). `list` is the API path of the
/// Dataplane list. Kuma has no such route, so the result is empty there.
fn lost_proxies(client: &mut BlockingClient, list: &str) -> Vec<Value> {
    let lost = client.read_as::<ItemList<LostProxy>>(&format!("{list}/_lost"));
    let row = |lost: LostProxy| {
        let health = HealthStatus::new(
            HealthState::Offline,
            format!("lost {} ago: {}", crate::durations::age(&lost.time), lost.message),
        );
        json!({"mesh": lost.mesh, "name": lost.name, "labels": {"kuma.io/zone": lost.zone}, "health": health})
    };
    lost.into_iter().flat_map(|lost| lost.items).map(row).collect()
}

/// Joins the lists of all policy types into one.
fn merged_policies(groups: &[(Target, Vec<Value>)]) -> Option<(Target, Vec<Value>)> {
    let mut target = groups.first()?.0.clone();
    target.kind = Kind {
        name: views::ANY_POLICY.to_owned(),
        path: "policies".to_owned(),
        ..target.kind
    };
    Some((target, groups.iter().flat_map(|(_, policies)| policies).cloned().collect()))
}

fn tables(groups: &[(Target, Vec<Value>)], shown: &ListOptions) -> Result<()> {
    let mut texts = Vec::new();
    for (target, resources) in groups {
        if resources.is_empty() {
            let place = match target.mesh.as_str() {
                "" => String::new(),
                _ if shown.all_meshes => String::new(),
                mesh => format!(" in mesh {mesh}"),
            };
            let namespace = shown.namespace.get().filter(|_| target.kind.is_in_mesh());
            let namespace = namespace.map(|namespace| format!(" of namespace {namespace}")).unwrap_or_default();
            note(&format!("There are no {}{namespace}{place}.", target.kind.path));
            continue;
        }
        let meshes = shown.all_meshes || are_in_several_meshes(resources);
        let table = views::table(&target.kind, resources, meshes, shown.output == Format::Wide);
        texts.push(table.render(width(), Paint::stdout()));
    }
    print(&texts.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_selectors_use_kubectl_syntax() {
        let all = filters(&["team=a b,,stage==c".to_owned()]).unwrap();
        assert_eq!(all, ["filter%5Blabels.team%5D=a%20b", "filter%5Blabels.stage%5D=c"]);
        assert!(filters(&["team".to_owned()]).is_err());
    }
}
