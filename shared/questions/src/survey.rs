//! The answers of zones to questions about all their proxies: [`DiagnosticQuery::Plan`] and [`DiagnosticQuery::Authorities`]. Control planes send each other the
//! serialized forms, and the REST API returns them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use ursa_model::Timestamp;
use ursa_traffic::picture::MissingZone;

use crate::question::{self, DiagnosticQuery, DiagnosticQueryHandler, DiagnosticReply};

/// The answers of the zones, and the zones that gave none.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "{T}Survey")]
pub struct ZoneReplies<T> {
    pub zones: Vec<T>,
    pub missing: Vec<MissingZone>,
}

impl<T: DiagnosticReply> ZoneReplies<T> {
    pub async fn ask(respondent: &dyn DiagnosticQueryHandler, question: T::To) -> Self {
        let (mut zones, mut missing) = (Vec::new(), Vec::new());
        for (zone, answer) in respondent.survey(T::QUESTION(question)).await {
            match T::from_reply(answer) {
                Ok(answer) => zones.push(answer),
                Err(why) => missing.push(why.of_zone(zone)),
            }
        }
        Self { zones, missing }
    }
}

/// What a change would do to the proxies of a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "ZonePlan")]
pub struct ZoneChangePlan {
    pub zone: String,
    pub proxies: usize,
    /// Number of proxies whose configuration would change.
    pub changed: usize,
    /// The groups of proxies whose configurations would change in the same way: first those at which connections close, then the largest.
    /// This list and the lists in each group are truncated; the `_count` fields give the full numbers.
    pub groups: Vec<ProxyGroup>,
    pub group_count: usize,
    /// Hash of all configuration differences and of the workloads that they affect. It stays the same when a workload gets more or fewer
    /// proxies.
    pub digest: String,
    /// Always true: the zone ends the streams of a caller that loses its permission. `ursactl` 0.7 warns without it.
    pub closes_streams: bool,
}

impl DiagnosticReply for ZoneChangePlan {
    type To = question::ChangePlanQuery;
    const QUESTION: fn(Self::To) -> DiagnosticQuery = DiagnosticQuery::Plan;
}

/// Proxies whose configurations would differ in the same way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ProxyGroup {
    pub mesh: String,
    pub proxies: Vec<String>,
    pub proxy_count: usize,
    pub resources: Vec<ResourceDifference>,
    pub resource_count: usize,
    /// Warnings that the change would newly cause. Each names a part that would be left out of these proxies' configurations.
    pub warnings: Vec<String>,
    /// The listeners at which the change would close open connections.
    pub closes: Vec<ClosedConnections>,
    pub close_count: usize,
}

/// A listener of Envoy at which a change closes open connections, after the proxy's drain time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClosedConnections {
    pub listener: String,
    /// The listener's port.
    pub port: u64,
    /// The services or hosts whose connections close, if the listener has several. The list is empty if all connections close.
    pub only: Vec<String>,
    /// Whether the callers that keep their permissions keep their connections too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub spares_other_callers: bool,
    /// The cause, as a phrase.
    pub reason: String,
}

/// One listener, filter, route configuration or cluster of Envoy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ResourceDifference {
    /// `create`, `update` or `delete`.
    pub operation: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub name: String,
    /// The changed fields. Only an `update` has them.
    pub fields: Vec<FieldDifference>,
    pub field_count: usize,
}

/// One changed field, with its values as JSON text. Long values are truncated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct FieldDifference {
    /// The path of the field, as a JSON pointer.
    pub path: String,
    pub before: Option<String>,
    pub after: Option<String>,
}

/// The certificate authorities of one mesh in one zone, and whether the zone's proxies are up to date with them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "ZoneAuthorities")]
pub struct ZoneCaStatus {
    pub zone: String,
    pub identities: Vec<IdentityCaStatus>,
    /// Fingerprints of all roots that the zone gives to its proxies.
    pub trusted: BTreeSet<String>,
    /// Connected proxies that have not accepted their newest configuration yet.
    pub behind: ProxySample,
    /// Proxies that are not connected, or that refuse part of their configuration.
    pub offline: ProxySample,
}

impl DiagnosticReply for ZoneCaStatus {
    type To = question::ZoneCaQuery;
    const QUESTION: fn(Self::To) -> DiagnosticQuery = DiagnosticQuery::Authorities;
}

/// A number of proxies, with the names of the first few.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Proxies")]
pub struct ProxySample {
    pub count: usize,
    pub names: Vec<String>,
}

impl ProxySample {
    const NAMED: usize = 5;

    pub fn of<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        Self::at_most(Self::NAMED, names)
    }

    /// Adds the proxies of another list.
    pub fn add(&mut self, other: Self) {
        self.count += other.count;
        self.names.extend(other.names);
        self.names.truncate(Self::NAMED);
    }

    /// Counts the proxies, and keeps the names of the first `limit`.
    pub fn at_most<'a>(limit: usize, names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut all = names.into_iter();
        let names: Vec<String> = all.by_ref().take(limit).map(str::to_owned).collect();
        let count = names.len() + all.count();
        Self { count, names }
    }
}

impl std::fmt::Display for ProxySample {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let named = self.names.get(..Self::NAMED).unwrap_or(&self.names);
        f.write_str(&named.join(", "))?;
        match self.count.saturating_sub(named.len()) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

/// The CA of one MeshIdentity in one zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "IdentityAuthority")]
pub struct IdentityCaStatus {
    pub identity: String,
    /// Whether the MeshIdentity was created in this zone.
    pub is_local: bool,
    /// The CA that currently issues certificates. If there is none, the field `problem` may give the reason.
    pub ca: Option<CaSummary>,
    pub problem: Option<String>,
    /// The new CA that a rotation has created. It does not issue certificates yet.
    pub next: Option<CaSummary>,
    /// Whether the root certificates from before a CA rotation are still trusted.
    pub has_old_roots: bool,
    /// Number of connected proxies with a certificate from `ca`. `old_certificates` counts those with a certificate from another CA.
    pub certificates: usize,
    pub old_certificates: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Authority")]
pub struct CaSummary {
    /// SHA-256 of the CA's certificate.
    pub fingerprint: String,
    /// Start of the validity period, in RFC 3339.
    pub not_before: String,
    pub not_after: String,
    /// The id of the rotation that created this CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rotation: Option<String>,
}

impl CaSummary {
    /// Whether half of the CA's lifetime has passed.
    pub fn is_aging(&self, now: Timestamp) -> bool {
        let time = |text: &str| Timestamp::parse_rfc3339(text).unwrap_or_default().0;
        now.0 >= time(&self.not_before).midpoint(time(&self.not_after))
    }
}
