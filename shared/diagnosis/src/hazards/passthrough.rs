//! Finds the sidecars that should limit calls to the outside, but do not get these calls. A Pod redirects all connections to its sidecar. A
//! machine does so only with `--capture-all`, which its sidecar reports.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{
    Kind, Resource,
    kind::mesh::is_closed,
    labels::{ENV, KUBERNETES},
    proxy_faults::CAPTURES_ALL,
};
use ursa_policy::ParsedPolicy;

use super::{
    ports::applies_to,
    survey::{MeshCheckCache, Proxy, rank},
};
use crate::{CheckFinding, CheckStatus, health::insight_of, listed};

/// Where the metadata of a sidecar says that it reports [`CAPTURES_ALL`].
const REPORTS_CAPTURE: &str = "/dynamicMetadata/ursa.reportsCapture";

/// Why calls to the outside may pass by a sidecar.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Bypass {
    WithoutRedirect,
    NotRedirected,
    Unreported,
}

impl Bypass {
    /// Judges a connected sidecar on a machine. Returns `None` for any other proxy.
    fn of(proxy: &Proxy, survey: &MeshCheckCache) -> Option<Self> {
        if proxy.resource.label(ENV) == Some(KUBERNETES) {
            return None;
        }
        let networking = &proxy.parsed()?.spec.networking;
        let is_transparent = networking
            .transparent_proxying
            .as_ref()
            .is_some_and(|ports| ports.redirect_port_outbound != 0);
        let is_exempt = match is_transparent {
            true => proxy.resource.label(CAPTURES_ALL.0).is_some(),
            false => networking.gateway.is_some() || !networking.listeners.is_empty(),
        };
        if is_exempt {
            return None;
        }
        let insight = insight_of(&survey.catalog, &proxy.resource).filter(|insight| insight.is_online())?;
        let metadata = insight.metadata.unwrap_or_default();
        let mut features = metadata["features"].as_array().into_iter().flatten();
        // A zone of Kuma keeps the redirection in the metadata, and not in the Dataplane.
        let is_transparent = is_transparent || features.any(|feature| feature == "feature-transparent-proxy-in-dataplane-metadata");
        Some(match (is_transparent, metadata.pointer(REPORTS_CAPTURE).is_some()) {
            (false, _) => Self::WithoutRedirect,
            (true, true) => Self::NotRedirected,
            (true, false) => Self::Unreported,
        })
    }

    fn finding(self, field: &str, workloads: BTreeSet<String>) -> CheckFinding {
        let (verdict, effect, reason, advice) = match self {
            Self::WithoutRedirect => (
                CheckStatus::Failed,
                "blocks",
                "these sidecars are not transparent proxies",
                "Run them with `--transparent-proxy` and `dataplane transparent-proxy install --capture-all`, or let the policy select other proxies",
            ),
            Self::NotRedirected => (
                CheckStatus::Failed,
                "blocks",
                "their machines do not redirect calls to the outside",
                "Run `dataplane transparent-proxy install` there again, with its present settings and `--capture-all`. A sidecar reports that within 10 s",
            ),
            Self::Unreported => (
                CheckStatus::Warning,
                "may block",
                "these sidecars do not report whether their machines redirect calls to the outside",
                "Upgrade them. Their machines need `dataplane transparent-proxy install --capture-all`",
            ),
        };
        CheckFinding::new(
            verdict,
            format!("{field} {effect} nothing at {}: {reason}", listed(workloads)),
            advice,
        )
    }
}

/// Groups the workloads of `proxies` by the reason for which calls pass by them.
fn bypassed<'a>(proxies: impl Iterator<Item = &'a Proxy>, survey: &MeshCheckCache) -> BTreeMap<Bypass, BTreeSet<String>> {
    let mut found: BTreeMap<Bypass, BTreeSet<String>> = BTreeMap::new();
    for proxy in proxies {
        if let Some(bypass) = Bypass::of(proxy, survey) {
            found
                .entry(bypass)
                .or_default()
                .insert(survey.placed(proxy.resource.reported_workload(), &proxy.resource));
        }
    }
    found
}

/// Whether a MeshPassthrough has the mode `All`. Returns `None` if it sets no mode.
fn allows_all(policy: &ParsedPolicy) -> Option<bool> {
    Some(policy.conf.as_ref()?.get("passthroughMode")?.as_str()? == "All")
}

fn selects(policy: &ParsedPolicy, proxy: &Proxy) -> bool {
    proxy.parsed().is_some_and(|proxy| applies_to(policy, proxy))
}

/// Returns the findings about a MeshPassthrough, which replaces its stored version.
pub(super) fn of_policy(policy: &ParsedPolicy, survey: &MeshCheckCache) -> Vec<CheckFinding> {
    if allows_all(policy) == Some(true) {
        return Vec::new();
    }
    let stored = survey.policies(Kind::MeshPassthrough);
    let mut all = Vec::from_iter(
        stored
            .iter()
            .filter(|other| other.resource.key != policy.resource.key)
            .chain([policy]),
    );
    all.sort_by(|a, b| rank(b).cmp(&rank(a)));
    let is_limited = |proxy: &&Proxy| {
        let merged = || all.iter().find_map(|one| allows_all(one).filter(|_| selects(one, proxy)));
        selects(policy, proxy) && merged() != Some(true)
    };
    let found = bypassed(survey.candidates(policy).into_iter().filter(is_limited), survey).into_iter();
    found.map(|(bypass, workloads)| bypass.finding("spec.default", workloads)).collect()
}

/// Warns of the machines in a closed Mesh that can call the outside without a MeshPassthrough. The label still limits their calls to services.
pub(super) fn of_mesh(mesh: &Resource, survey: &MeshCheckCache) -> Option<CheckFinding> {
    if !is_closed(&mesh.labels) {
        return None;
    }
    let policies = survey.policies(Kind::MeshPassthrough);
    let proxies = survey
        .proxies()
        .iter()
        .filter(|proxy| !policies.iter().any(|policy| selects(policy, proxy)));
    let workloads = bypassed(proxies, survey).remove(&Bypass::NotRedirected)?;
    Some(CheckFinding {
        verdict: CheckStatus::Warning,
        ..Bypass::NotRedirected.finding("outside of the mesh, the label `ursa.io/outbound: closed`", workloads)
    })
}
