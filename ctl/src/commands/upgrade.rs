//! `ursactl upgrade check`: reads a running mesh, and prints the steps and the notes that concern its upgrade to the version of this program.
//!
//! It uses only routes that earlier releases have, because it runs before the upgrade.
use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use ursa_api::{cluster::ClusterView, index::ApiIndex};
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::listed;
use ursa_model::{Kind, Labels, capabilities::UrsaRelease, labels};

use self::blockers::UpgradeBlockers;
use self::notes::{Condition, Note, Time};
use crate::access::ConnectionArgs;
use crate::health::Overview;
use crate::output::OutputArgs;
use crate::resource::{ZONE, display_name, label, meta};
use crate::table::{Cell, Table};
use crate::terminal::{Paint, line, print, width};
use crate::text::wrap;

mod blockers;
mod clusters;
mod notes;
mod proxies;
mod stored;
mod target;

pub(crate) use clusters::UpgradeClustersArgs;

#[derive(Subcommand, Clone, Debug)]
pub enum UpgradeCommand {
    /// Show the order of an upgrade to this program's version, and the changes that concern your mesh; it changes nothing
    Check(UpgradeCheckArgs),
    /// Upgrade the control planes in Kubernetes clusters to this program's version, with Helm: the global one, and then each zone
    Clusters(UpgradeClustersArgs),
    /// List the machines and workloads whose proxies are not up to date, or upgrade them in waves
    Proxies(proxies::UpgradeProxiesArgs),
}

#[derive(Args, Clone, Debug)]
pub struct UpgradeCheckArgs {
    /// The version to upgrade from [default: that of the oldest control plane]
    #[arg(long, value_name = "VERSION", value_parser = release)]
    from: Option<UrsaRelease>,
    /// Also show the notes that do not seem to concern your mesh
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

fn release(text: &str) -> std::result::Result<UrsaRelease, String> {
    let known = text
        .trim_start_matches('v')
        .parse()
        .ok()
        .filter(|given| UrsaRelease::all().any(|release| release == *given));
    known.ok_or_else(|| {
        format!(
            "must be one of {}",
            Vec::from_iter(UrsaRelease::all().map(|release| release.to_string())).join(", ")
        )
    })
}

/// The versions of a running mesh's control planes and proxies.
struct Mesh {
    is_global: bool,
    /// The release of the oldest node of the control plane that answers.
    own: UrsaRelease,
    cluster: ClusterView,
    /// Each zone's release, and whether the zone is connected. Kuma has no release.
    zones: BTreeMap<String, (Option<UrsaRelease>, bool)>,
    /// The number of proxies that are older than this program, by zone.
    old_proxies: BTreeMap<String, usize>,
    proxies: Vec<Value>,
}

/// Reads a list. A kind that the control plane lacks has no resources.
fn list(client: &mut BlockingClient, path: &str) -> Result<Vec<Value>> {
    match client.list(path, usize::MAX) {
        Err(error) if error.exit() == FailureExitCode::NotFound => Ok(Vec::new()),
        listed => listed,
    }
}

/// Finds the release of the node that answers. If the setting `reported_version` hides it, the feature levels of the nodes decide.
fn own_release(client: &mut BlockingClient) -> Result<UrsaRelease> {
    let index: ApiIndex = client.read_as("/")?;
    Ok(UrsaRelease::of_control_plane(&index.version).unwrap_or(UrsaRelease::CURRENT))
}

/// Whether a proxy's version is that of an earlier release of Ursa. A proxy that has never connected has no version.
fn is_older(version: &str) -> bool {
    let is_kumas = version.parse::<UrsaRelease>().is_ok_and(|number| number > UrsaRelease::CURRENT) && !version.contains("ursa");
    !version.is_empty() && !is_kumas && UrsaRelease::of_version(version).is_none_or(|release| release < UrsaRelease::CURRENT)
}

impl Mesh {
    fn read(client: &mut BlockingClient) -> Result<Self> {
        let cluster = client
            .find("/cluster")?
            .ok_or_else(|| Error::failed("the control plane is not Ursa: see docs/guides/migrate-from-kuma.md"))?;
        let cluster: ClusterView = typed(&cluster)?;
        let levels = cluster.members.iter().filter_map(|member| member.feature_levels);
        let own = levels
            .map(|levels| UrsaRelease::of_level(levels.max))
            .fold(own_release(client)?, UrsaRelease::min);
        let is_global = match client.get("/zones/_applied") {
            Ok(_) => true,
            Err(error)
                if matches!(error.exit(), FailureExitCode::NotFound | FailureExitCode::Failed)
                    && client.read_as::<ApiIndex>("/")?.mode != "global" =>
            {
                false
            }
            Err(error) => return Err(error.about("the zones")),
        };
        let zones = if is_global { list(client, "/zones/_overview")? } else { Vec::new() };
        let zone = |zone: &Value| {
            let insight = Overview::of(zone).zone_insight.unwrap_or_default();
            (display_name(zone).to_owned(), (insight.release(), insight.is_online()))
        };
        let proxies = list(client, "/dataplanes/_overview")?;
        let mut old_proxies = BTreeMap::new();
        for proxy in &proxies {
            if is_older(&Overview::of(proxy).connection().version) {
                *old_proxies.entry(label(proxy, ZONE).to_owned()).or_default() += 1;
            }
        }
        Ok(Self {
            is_global,
            own,
            cluster,
            zones: zones.iter().map(zone).collect(),
            old_proxies,
            proxies,
        })
    }

    fn oldest(&self) -> UrsaRelease {
        self.zones
            .values()
            .filter_map(|(release, _)| *release)
            .fold(self.own, UrsaRelease::min)
    }

    /// Whether a proxy runs in Kubernetes, or else on a machine.
    fn runs_proxies(&self, in_kubernetes: bool) -> bool {
        self.proxies
            .iter()
            .any(|proxy| (label(proxy, labels::ENV) == labels::KUBERNETES) == in_kubernetes)
    }

    fn title(&self) -> &'static str {
        if self.is_global {
            "the global control plane"
        } else {
            "this zone's control plane"
        }
    }

    fn versions(&self) -> String {
        let mut table = Table::new(["PART", "VERSION", "OLDER PROXIES"]);
        let count = |count: usize| Cell::from(count.to_string());
        let own_proxies = if self.is_global {
            Cell::from("")
        } else {
            count(self.old_proxies.values().sum())
        };
        table.row([self.title().into(), self.own.to_string().into(), own_proxies]);
        for (zone, (release, is_online)) in &self.zones {
            let version = match *release {
                Some(release) => release.to_string(),
                None => "Kuma, or never connected".to_owned(),
            };
            let version = version + if *is_online { "" } else { " (offline)" };
            table.row([
                format!("zone {zone}").into(),
                version.into(),
                count(self.old_proxies.get(zone).copied().unwrap_or_default()),
            ]);
        }
        table.render(width(), Paint::stdout())
    }

    /// Lists the nodes of the control plane that do not respond.
    fn unhealthy_nodes(&self) -> String {
        let unhealthy = self.cluster.members.iter().filter(|member| !member.healthy);
        listed(unhealthy.map(|member| member.id.to_string()))
    }

    /// Returns the steps from the oldest control plane to the release `to`.
    fn steps(&self, to: UrsaRelease) -> Vec<String> {
        let mut steps = Vec::new();
        if let Some(nodes) = Some(self.unhealthy_nodes()).filter(|nodes| !nodes.is_empty()) {
            steps.push(format!(
                "Start or remove node {nodes}, which does not answer. Otherwise a restart may cost the majority."
            ));
        }
        steps.push("Make a backup (docs/operate/backup.md), and do what the notes under \"Before\" say.".to_owned());
        if self.own < to {
            let leader = self.cluster.leader.filter(|_| self.cluster.members.len() > 1);
            let order = leader
                .map(|leader| format!(", one node after the other, and the leader last (now node {leader})"))
                .unwrap_or_default();
            steps.push(format!("Upgrade {} to {to}{order}.", self.title()));
        }
        let older = self
            .zones
            .iter()
            .filter(|(_, (release, _))| release.is_some_and(|release| release < to));
        if let Some(zones) = Some(Vec::from_iter(older.map(|(zone, _)| zone.as_str())).join(", ")).filter(|zones| !zones.is_empty()) {
            steps.push(format!(
                "Upgrade these zones to {to}, one after the other, and run `ursactl check` after each: {zones}."
            ));
        }
        steps.push("Do what the notes under \"After\" say.".to_owned());
        steps.push(match to < UrsaRelease::CURRENT {
            true => format!(
                "Run this command again: do not skip a version on the way to {}.",
                UrsaRelease::CURRENT
            ),
            false => "Upgrade the proxies: `ursactl upgrade proxies` lists them. The old ones keep working until then.".to_owned(),
        });
        steps
    }
}

/// Decides which notes concern the mesh. It reads each kind once.
struct Judge<'a> {
    client: &'a mut BlockingClient,
    mesh: &'a Mesh,
    lists: BTreeMap<Kind, Vec<Value>>,
}

impl Judge<'_> {
    /// Returns `None` if the note does not concern the mesh. Otherwise it returns the resources that it is about, which may be none.
    fn concerns(&mut self, note: &Note) -> Result<Option<BTreeSet<String>>> {
        let mut names = BTreeSet::new();
        for condition in &note.conditions {
            let holds = match condition {
                Condition::Always | Condition::Own => true,
                Condition::Kubernetes => self.mesh.runs_proxies(true),
                Condition::Machines => self.mesh.runs_proxies(false),
                Condition::Uses(any) => {
                    let mut found = false;
                    for capability in any {
                        let kind = capability.kind;
                        if !self.lists.contains_key(&kind) {
                            self.lists.insert(kind, list(self.client, &format!("/{}", kind.descriptor().path))?);
                        }
                        let all = self.lists.get(&kind).into_iter().flatten();
                        let all = all.filter(|resource| !(note.conditions.contains(&Condition::Own) && is_initial(resource)));
                        for resource in all.filter(|resource| capability.is_used(&Labels::new(), resource.get("spec").unwrap_or(resource)))
                        {
                            found = true;
                            names.insert(format!("{kind} {}", display_name(resource)));
                        }
                    }
                    found
                }
            };
            if !holds {
                return Ok(None);
            }
        }
        Ok(Some(names))
    }
}

/// Whether a policy has the name of one that a new mesh gets.
fn is_initial(policy: &Value) -> bool {
    let (name, mesh) = (display_name(policy), meta(policy).mesh);
    name.starts_with("mesh-") && name.ends_with(&format!("-all-{mesh}"))
}

/// Wraps a text. Its first line begins with `mark`, and the others are indented as far.
fn hanging(mark: &str, text: &str) -> String {
    let lines = wrap(&line(text), width().unwrap_or(120).saturating_sub(mark.len()).max(20));
    let indented = |(index, text): (usize, &String)| format!("{:<1$}{text}\n", if index == 0 { mark } else { "" }, mark.len());
    lines.iter().enumerate().map(indented).collect()
}

/// Formats a note as an item of a list, with its further lines indented.
fn item(text: &str) -> String {
    text.lines()
        .enumerate()
        .map(|(index, part)| hanging(if index == 0 { "  - " } else { "      " }, part))
        .collect()
}

impl UpgradeCheckArgs {
    pub fn run(&self) -> Result<()> {
        let mut client = self.access.open()?;
        let mesh = Mesh::read(&mut client)?;
        let from = self.from.unwrap_or(mesh.oldest());
        let blockers = UpgradeBlockers::find(&mut client, &mesh)?;
        if self.output.is_data() {
            self.output.print(&data(&mut client, &mesh, from, self.all, &blockers)?)?;
        } else {
            print(&(self.text(&mut client, &mesh, from)? + &blockers.report()))?;
        }
        blockers.require_none()
    }

    fn text(&self, client: &mut BlockingClient, mesh: &Mesh, from: UrsaRelease) -> Result<String> {
        let mut out = mesh.versions() + "\n";
        if !mesh.is_global {
            out += "This is only one zone. If it has a global control plane, ask that one about the whole mesh.\n";
        }
        if mesh.own <= UrsaRelease::CURRENT {
            out += &stored::StoredResourceValidation::run(client)?.report(self.all);
        }
        let Some(to) = UrsaRelease::all().find(|release| *release > from) else {
            out += &match mesh.old_proxies.values().sum::<usize>() {
                _ if from > UrsaRelease::CURRENT => {
                    format!(
                        "The mesh is newer than this ursactl ({}): use a newer ursactl.\n",
                        UrsaRelease::CURRENT
                    )
                }
                0 => {
                    format!("Everything runs {from}. To prepare the next upgrade, run this command with the ursactl of the next version.\n")
                }
                count => format!(
                    "All control planes run {from}, and {count} proxies are older: `ursactl upgrade proxies` shows how to upgrade them.\n"
                ),
            };
            let previous = UrsaRelease::all()
                .rfind(|release| *release < from)
                .map(|previous| previous.to_string());
            out += &previous
                .map(|previous| format!("For the notes of the last upgrade: ursactl upgrade check --from {previous}\n"))
                .unwrap_or_default();
            return Ok(out);
        };
        out += &format!("From {from} to {to}, in this order:\n");
        let steps = mesh.steps(to);
        out.extend(steps.iter().zip(1..).map(|(step, number)| hanging(&format!("  {number}. "), step)));
        if mesh.is_global && to == UrsaRelease::CURRENT && mesh.runs_proxies(true) {
            out += "In Kubernetes, `ursactl upgrade clusters` upgrades the control planes in this order.\n";
        }
        Ok(out + &notes_for(client, mesh, from, self.all)?)
    }
}

/// Returns the report as data. Without a later release, it has no steps and no notes.
fn data(client: &mut BlockingClient, mesh: &Mesh, from: UrsaRelease, shows_all: bool, blockers: &UpgradeBlockers) -> Result<Value> {
    let to = UrsaRelease::all().find(|release| *release > from);
    let zones = mesh.zones.iter().map(|(name, (release, is_online))| {
        let version = release.map(|release| release.to_string());
        json!({"name": name, "version": version, "online": is_online})
    });
    let notes = to.map(|_| chosen_notes(client, mesh, from, shows_all)).transpose()?;
    let note = |(time, text): (Time, String)| json!({"time": format!("{time:?}").to_lowercase(), "text": text});
    let stored = (mesh.own <= UrsaRelease::CURRENT).then(|| stored::StoredResourceValidation::run(client));
    Ok(json!({
        "version": mesh.own.to_string(),
        "zones": Value::from_iter(zones),
        "olderProxies": mesh.old_proxies,
        "from": from.to_string(),
        "to": to.map(|to| to.to_string()),
        "steps": to.map(|to| mesh.steps(to)).unwrap_or_default(),
        "notes": Value::from_iter(notes.into_iter().flatten().map(note)),
        "canGoBack": mesh.cluster.feature_level <= from.level(),
        "validation": stored.transpose()?,
        "blockers": blockers,
    }))
}

/// Returns the texts of the notes for the upgrade from a release that concern the mesh, or of all.
fn chosen_notes(client: &mut BlockingClient, mesh: &Mesh, from: UrsaRelease, shows_all: bool) -> Result<Vec<(Time, String)>> {
    let mut judge = Judge {
        client,
        mesh,
        lists: BTreeMap::new(),
    };
    let mut chosen = Vec::new();
    for note in notes::of(from) {
        let names = if note.conditions.is_empty() { None } else { judge.concerns(&note)? };
        match names.or_else(|| shows_all.then(BTreeSet::new)) {
            Some(names) if names.is_empty() => chosen.push((note.time, note.text)),
            Some(names) => chosen.push((
                note.time,
                format!("{}\nCheck whether this holds for: {}.", note.text, listed(&names)),
            )),
            None => {}
        }
    }
    Ok(chosen)
}

/// Formats the [`chosen_notes`], and says whether there is a way back.
fn notes_for(client: &mut BlockingClient, mesh: &Mesh, from: UrsaRelease, shows_all: bool) -> Result<String> {
    let mut out = String::new();
    let chosen = chosen_notes(client, mesh, from, shows_all)?;
    let (all, shown) = (notes::of(from), chosen.len());
    for time in [Time::Before, Time::During, Time::After] {
        let texts = String::from_iter(chosen.iter().filter(|(own, _)| *own == time).map(|(_, text)| item(text)));
        if !texts.is_empty() {
            out += &format!("\n{time:?}:\n{texts}");
        }
    }
    out += &match mesh.cluster.feature_level > from.level() {
        true => format!(
            "\nThe data of {} has features that {from} would misread, so {from} refuses to start on it.\n",
            mesh.title()
        ),
        false => {
            format!("\nYou can go back to {from} until you use a feature that {from} would misread: docs/operate/upgrade.md#downgrade\n")
        }
    };
    if shown < all.len() {
        out += &format!(
            "{} more notes are about scripts, harmless changes, or features that you do not use: `ursactl upgrade check --all` shows them.\n",
            all.len() - shown
        );
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_proxies_are_only_those_with_an_earlier_version_of_ursa() {
        assert!(["0.7.1", "3.0.0-preview.ursa.0.7.0"].into_iter().all(is_older));
        assert!(!["", "2.14.3", env!("CARGO_PKG_VERSION")].into_iter().any(is_older));
    }
}
