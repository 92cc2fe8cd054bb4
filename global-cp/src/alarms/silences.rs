//! Finds what a user wants to silence, and the problems that a silence covers. Does no I/O.
//!
//! A covered problem opens no alarm. If it still exists when the silence ends, it is sent then.

use std::collections::BTreeSet;

use serde::Deserialize;
use ursa_api::alarms::{AlarmSeverity, AlarmSilence, MAX_SILENCE_SECONDS};
use ursa_diagnosis::{FindingSubject, listed};
use ursa_model::{Kind, Timestamp};
use ursa_rest::Error;
use ursa_state::ResourceCatalog;

use super::problems::{Problem, Subject};

/// Maximum number of silences.
pub(super) const MAX_SILENCES: usize = 100;
/// The title of the errors about a request.
pub(super) const TITLE: &str = "Could not silence the alarms";

/// The request to silence the alarms of a service or a zone.
#[derive(Clone, Default, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub(super) struct SilenceRequest {
    /// A zone, or a service or workload as `NAME` or `NAME.NAMESPACE`, with an optional `ZONE/` before it.
    name: String,
    /// Limits the silence to this mesh.
    mesh: String,
    /// Limits the silence to this zone. Without `name`, it covers the whole zone.
    zone: String,
    /// How long the silence lasts, at most a week.
    seconds: u64,
    /// A note for the others, of at most 300 characters.
    pub(super) comment: String,
}

impl SilenceRequest {
    /// Returns the silence, without its user and its comment. Its id depends only on what it covers, so a repeated request replaces it.
    pub(super) fn resolve(&self, catalog: &ResourceCatalog, now: Timestamp) -> Result<AlarmSilence, Error> {
        let Self {
            name, mesh, zone, seconds, ..
        } = self;
        if let Some((own, name)) = name.split_once('/') {
            if own.is_empty() || name.is_empty() || name.contains('/') || !allows(zone, own) {
                return Err(Error::invalid_field(TITLE, "name", "write ZONE/SERVICE, and name only one zone"));
            }
            let (name, zone) = (name.to_owned(), own.to_owned());
            return Self {
                name,
                zone,
                ..self.clone()
            }
            .resolve(catalog, now);
        }
        if !(1..=MAX_SILENCE_SECONDS).contains(seconds) {
            return Err(Error::invalid_field(
                TITLE,
                "seconds",
                "a silence must last from 1 second to 7 days",
            ));
        }
        let exists = |kind: Kind, name: &str| catalog.durable.list(kind).any(|one| one.name() == name);
        for (field, kind, value) in [("mesh", Kind::Mesh, mesh), ("zone", Kind::Zone, zone)] {
            if !value.is_empty() && !exists(kind, value) {
                return Err(Error::invalid_field(TITLE, field, format!("there is no such {field}")));
            }
        }
        let mut found = self.services(catalog);
        if name.is_empty() && !zone.is_empty() {
            found.insert(FindingSubject::zone(zone).in_mesh(mesh));
        } else if zone.is_empty() && (mesh.is_empty() || found.is_empty()) && exists(Kind::Zone, name) {
            found.insert(FindingSubject::zone(name).in_mesh(mesh));
        }
        let silence = |FindingSubject {
                           mesh,
                           zone,
                           namespace,
                           name,
                           ..
                       }: FindingSubject| AlarmSilence {
            id: Subject::of(&[&mesh, &zone, &namespace, &name]).short(),
            mesh,
            zone,
            namespace,
            service: name,
            until: Timestamp(now.0 + seconds * 1000).rfc3339(),
            ..AlarmSilence::default()
        };
        let reason = match &Vec::from_iter(found.into_iter().map(silence))[..] {
            [one] => return Ok(one.clone()),
            [] => "no service, workload or zone has this name; `ursactl get services` and `ursactl zone list` list them".to_owned(),
            several => format!(
                "it can mean {}. Write NAME.NAMESPACE or name the mesh, or give only the zone",
                listed(several.iter().map(ToString::to_string))
            ),
        };
        Err(Error::invalid_field(TITLE, "name", reason))
    }

    /// Returns the services and workloads that the request can mean. Those of several zones count as one.
    fn services(&self, catalog: &ResourceCatalog) -> BTreeSet<FindingSubject> {
        let is_meant = |one: &FindingSubject| {
            let has_name = one.name == self.name || self.name.rsplit_once('.') == Some((&one.name, &one.namespace));
            has_name && allows(&self.mesh, &one.mesh) && allows(&self.zone, &one.zone)
        };
        services_and_workloads(catalog)
            .filter(is_meant)
            .map(|one| one.in_zone(&self.zone))
            .collect()
    }
}

/// Lists the services, and the workload of each proxy.
pub(super) fn services_and_workloads(catalog: &ResourceCatalog) -> impl Iterator<Item = FindingSubject> {
    let kinds = [
        Kind::MeshService,
        Kind::MeshMultiZoneService,
        Kind::MeshExternalService,
        Kind::Dataplane,
    ];
    kinds.into_iter().flat_map(|kind| catalog.list(kind)).map(|one| FindingSubject {
        kind: String::new(),
        name: if one.kind() == Kind::Dataplane {
            one.reported_workload()
        } else {
            one.display_name()
        }
        .to_owned(),
        ..FindingSubject::of(&one)
    })
}

/// Returns the name of the services that a silence covers, as a role names them.
pub(super) fn name_in_roles(silence: &AlarmSilence) -> String {
    match silence.namespace.as_str() {
        "" => silence.service.clone(),
        namespace => format!("{}.{namespace}", silence.service),
    }
}

fn allows(wanted: &str, value: &str) -> bool {
    wanted.is_empty() || wanted == value
}

/// Whether a silence has not ended yet.
pub(super) fn is_active(silence: &AlarmSilence, now: Timestamp) -> bool {
    Timestamp::parse_rfc3339(&silence.until).is_some_and(|until| until > now)
}

fn covers(silence: &AlarmSilence, cause: &FindingSubject) -> bool {
    let is_named = silence.service.is_empty() || (&silence.service, &silence.namespace) == (&cause.name, &cause.namespace);
    is_named && allows(&silence.mesh, &cause.mesh) && allows(&silence.zone, &cause.zone)
}

/// Marks each problem whose causes are all silenced, and the warnings that such a problem explains.
pub(super) fn mark(problems: &mut [Problem], silences: &[AlarmSilence], now: Timestamp) {
    let (active, mut explained) = (Vec::from_iter(silences.iter().filter(|one| is_active(one, now))), Vec::new());
    for problem in problems.iter_mut() {
        let covering = problem
            .causes
            .iter()
            .map(|cause| active.iter().find(|silence| covers(silence, cause)));
        problem.silence = covering.collect::<Option<Vec<_>>>().and_then(|all| Some(all.first()?.id.clone()));
        explained.extend(problem.silence.clone().map(|id| (id, problem.subjects.clone())));
    }
    for warning in problems
        .iter_mut()
        .filter(|one| one.silence.is_none() && one.description.severity == AlarmSeverity::Warning)
    {
        warning.silence = explained
            .iter()
            .find(|(_, subjects)| subjects.contains(&warning.root))
            .map(|(id, _)| id.clone());
    }
}
