//! The points of `docs/operate/production-checklist.md` that a control plane can check, for `ursactl check --production`.

use std::collections::BTreeMap;

use ursa_model::{Kind, Timestamp, labels};
use ursa_questions::survey::ZoneReplies;
use ursa_state::ResourceCatalog;

use super::{HealthReport, NamedCheckResult, ZoneChecks, plane::SelfCheckInput};
use crate::{CheckFinding, CheckStatus, finding::named_zones, hazards};

/// The name of the checks.
pub const NAME: &str = "production";
/// The newest backup may be this old, in milliseconds. A daily backup may then fail once.
const BACKUP_AGE: u64 = 48 * HOUR;
const HOUR: u64 = 3_600_000;

/// The settings of the responding node that matter in production.
#[derive(Clone, Debug, Default)]
pub struct ProductionCheckSettings {
    pub anonymous_reads: bool,
    /// Whether a global control plane accepts zones without a token.
    pub accepts_any_zone: bool,
    /// Whether a global control plane lacks a receiver that gets all alarms.
    pub lacks_receiver: bool,
    /// Whether Kubernetes stores the resources, so that the node has no data of its own.
    pub in_kubernetes: bool,
    /// Whether the data is encrypted with a key that is not in the data folder.
    pub has_own_key: bool,
    pub last_backup: Option<Timestamp>,
    /// When a token was last revoked, or a signing key removed.
    pub last_revocation: Option<Timestamp>,
}

fn point(holds: bool, good: &str, bad: &str, advice: &str) -> CheckFinding {
    match holds {
        true => CheckFinding::ok(good),
        false => CheckFinding::new(CheckStatus::Failed, bad, advice),
    }
}

/// Checks the settings, the nodes and the backups of a control plane.
pub fn of_plane(state: &SelfCheckInput, now: Timestamp) -> Vec<CheckFinding> {
    let ProductionCheckSettings { last_backup, .. } = state.settings;
    let mut found = vec![point(
        !state.settings.anonymous_reads,
        "Reading the API needs a token",
        "Everybody who reaches the API can read policies, events and traffic",
        "Remove the setting `login.anonymous_reads: true`",
    )];
    found.extend(state.settings.accepts_any_zone.then(|| {
        let message = "Everybody who reaches the port for zones can act as any zone";
        CheckFinding::new(
            CheckStatus::Failed,
            message,
            "Give each zone a token, and remove `kds.require_zone_token: false`",
        )
    }));
    found.extend(state.settings.lacks_receiver.then(|| {
        let advice = "Add one to `notifications.receivers`, without `meshes`, `namespaces` and `services`";
        CheckFinding::new(CheckStatus::Warning, "No receiver of notifications gets all alarms", advice)
    }));
    if state.settings.in_kubernetes {
        return found;
    }
    let members = state.cluster.iter().flat_map(|cluster| &cluster.members);
    let voters = members.filter(|member| member.role.as_deref() != Some("learner")).count();
    let age = last_backup.map(|made| now.0.saturating_sub(made.0));
    found.extend([
        point(
            voters >= 3,
            "The control plane survives the loss of a node",
            "The control plane has fewer than three nodes, so it does not survive the loss of one",
            "Add nodes with `ursactl vm invite-node`, or set the chart's value `replicas`",
        ),
        point(
            state.settings.has_own_key,
            "The key-encryption key is outside the data folder",
            "A copy of the data folder discloses all Secrets, because the folder has its own key or is not encrypted",
            "Set `encryption.key_file`. On a machine of the installer, run `ursactl vm renew`, and restart the control plane",
        ),
        point(
            age.is_some_and(|age| age <= BACKUP_AGE),
            "A backup was made in the last 48 hours",
            &age.map_or("No backup is known".to_owned(), |age| {
                format!("The last backup is {} hours old", age / HOUR)
            }),
            "Schedule backups with `ursactl vm backup`, or the chart's value `backup.enabled`",
        ),
    ]);
    found.extend((last_backup.is_some() && last_backup < state.settings.last_revocation).then(|| {
        let message = "The last backup is older than a revocation or a key rotation, so it accepts tokens that have ended";
        CheckFinding::new(CheckStatus::Warning, message, "Make a new backup")
    }));
    found
}

/// Finds the zones that have exactly one ingress for a mesh.
fn single_ingresses(catalog: &ResourceCatalog, mesh: &str) -> Option<CheckFinding> {
    let proxies = catalog.list_in(Kind::Dataplane, mesh);
    let mut counts = BTreeMap::<&str, usize>::new();
    for ingress in proxies.iter().filter(|proxy| proxy.label(labels::LISTENER_ZONE_INGRESS).is_some()) {
        *counts.entry(ingress.zone().unwrap_or_default()).or_default() += 1;
    }
    let single: Vec<&str> = counts.iter().filter(|(_, count)| **count == 1).map(|(zone, _)| *zone).collect();
    (!counts.is_empty()).then(|| {
        point(
            single.is_empty(),
            &format!("Each zone with an ingress for mesh {mesh} has several"),
            &format!("Mesh {mesh} has only one ingress in {}", named_zones(&single)),
            "Add a node to the zone with `ursactl vm invite-node`, or set the chart's value `ingress.replicas`",
        )
    })
}

/// Checks the identities, policies and ingresses of one mesh, or of all.
pub fn of_meshes(catalog: &ResourceCatalog, only: Option<&str>) -> Vec<CheckFinding> {
    let meshes = catalog.list(Kind::Mesh);
    let names = meshes
        .iter()
        .map(|mesh| mesh.name())
        .filter(|name| only.is_none_or(|only| only == *name));
    let of_mesh = |mesh| {
        hazards::for_production(catalog, mesh)
            .into_iter()
            .chain(single_ingresses(catalog, mesh))
    };
    names.flat_map(of_mesh).collect()
}

impl HealthReport {
    /// Adds the findings of the production checklist. Zones with the same finding share one line.
    pub fn add_production(&mut self, mut found: Vec<CheckFinding>, zones: Option<&ZoneReplies<ZoneChecks>>) {
        let mut alike = BTreeMap::<_, Vec<&str>>::new();
        for zone in zones.iter().flat_map(|survey| &survey.zones) {
            for CheckFinding {
                verdict, message, advice, ..
            } in &zone.production
            {
                alike.entry((*verdict, message, advice)).or_default().push(&zone.zone);
            }
        }
        let of_zones = |((verdict, message, advice), zones): ((CheckStatus, &String, &String), Vec<&str>)| {
            CheckFinding::new(verdict, format!("In {}: {message}", named_zones(&zones)), advice)
        };
        found.extend(alike.into_iter().map(of_zones));
        let missing: Vec<&str> = zones
            .iter()
            .flat_map(|survey| &survey.missing)
            .map(|missing| &*missing.zone)
            .collect();
        if !missing.is_empty() {
            let message = format!("The settings of {} are not known", named_zones(&missing));
            found.push(CheckFinding::new(
                CheckStatus::Failed,
                message,
                "Connect or upgrade each of these zones",
            ));
        }
        self.checks_production = true;
        self.extend(NamedCheckResult::all(NAME, found));
    }
}
