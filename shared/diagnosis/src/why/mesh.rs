//! The control plane's view of a mesh, as the diagnosis steps need it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use ursa_model::{
    Kind, Resource, Timestamp,
    kind::{
        dataplane::Dataplane,
        dataplane_insight::DataplaneInsight,
        mesh_identity::{MeshIdentity, MeshIdentityStatus},
        mesh_trust::MeshTrustStatus,
        zone_insight::ZoneInsight,
    },
    labels,
    release::UrsaRelease,
};
use ursa_policy::{
    DestinationPort, ParsedResource, ProxyPolicies,
    access::{AcceptedCallers, PortAccess, ProxyCertificate},
    identity::{self, WorkloadNames},
};
use ursa_state::ResourceCatalog;
use ursa_traffic::{CalledServicePort, TrafficEdge};

pub(super) use crate::listed;
use crate::{
    LostProxy, evidence, health,
    inspect::{self, InspectedMesh},
};

/// Whether a proxy is connected to the control plane of its zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Connection {
    Online,
    /// The proxy is not connected. Holds the time of the disconnect, if the proxy was ever connected.
    Offline(Option<String>),
    /// The proxy's zone is not connected to this control plane.
    Unknown,
    /// The Dataplane stands in for a proxy of Kuma.
    AtKuma,
}

/// How a proxy authenticates itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Security {
    /// No identity applies to the proxy: it uses plain text.
    None,
    /// The proxy has a certificate with this SPIFFE id.
    Certificate(String),
    /// The proxy should have a certificate but has none, for this reason.
    Missing(String),
}

/// The resources, policies and proxies of one mesh.
pub struct MeshDiagnosisState<'a> {
    pub(crate) catalog: &'a ResourceCatalog,
    pub(crate) mesh: &'a str,
    here: Option<&'a str>,
    pub(super) now: Timestamp,
    pub(crate) picture: InspectedMesh,
    pub(crate) proxies: Vec<Arc<ParsedResource<Dataplane>>>,
    /// The proxies that have lost their Dataplane but may still run, each with the time of that loss.
    pub(super) lost: Vec<(Arc<ParsedResource<Dataplane>>, Timestamp)>,
    identities: Vec<Arc<ParsedResource<MeshIdentity>>>,
    /// The ServiceAccounts that a CronJob shares with another workload, as `ZONE/NAMESPACE/NAME`. Only the cluster knows a CronJob without Pods.
    pub(crate) shared_accounts: BTreeSet<String>,
    older_zones: OnceLock<Vec<String>>,
    /// A cache of the merged policies, by the name of the proxy.
    matched: Mutex<BTreeMap<String, Arc<ProxyPolicies>>>,
}

impl<'a> MeshDiagnosisState<'a> {
    /// Reads a mesh from the catalog. `here` is the zone of this control plane.
    pub fn new(catalog: &'a ResourceCatalog, mesh: &'a str, here: Option<&'a str>, now: Timestamp) -> Self {
        let identities = catalog.list_in(Kind::MeshIdentity, mesh).into_iter();
        Self {
            catalog,
            mesh,
            here,
            now,
            picture: InspectedMesh::of(catalog, mesh),
            proxies: inspect::dataplanes(catalog, mesh),
            lost: Vec::new(),
            identities: identities.filter_map(|r| ParsedResource::parse(r).ok()).map(Arc::new).collect(),
            shared_accounts: BTreeSet::new(),
            older_zones: OnceLock::new(),
            matched: Mutex::default(),
        }
    }

    /// Adds the lost proxies, so that they can be named as callers.
    #[must_use]
    pub fn with_lost(mut self, lost: &[LostProxy]) -> Self {
        let read = |one: &LostProxy| {
            Some((
                Arc::new(ParsedResource::parse(one.dataplane()?).ok()?),
                Timestamp::parse_rfc3339(&one.time)?,
            ))
        };
        self.lost = lost.iter().filter(|one| one.mesh == self.mesh).filter_map(read).collect();
        self
    }

    /// Adds the ServiceAccounts that several workloads share although their Pods do not show it, as `ZONE/NAMESPACE/NAME`.
    #[must_use]
    pub fn with_shared_accounts(self, shared_accounts: BTreeSet<String>) -> Self {
        Self { shared_accounts, ..self }
    }

    /// The zone of this control plane. It is empty at a global one.
    pub(super) fn here(&self) -> &str {
        self.here.unwrap_or_default()
    }

    /// Returns the zones of Kuma, and of Ursa before 0.8. They read only the SPIFFE ID in a certificate.
    pub(crate) fn older_zones(&self) -> &[String] {
        self.older_zones.get_or_init(|| {
            let is_older = |insight: &&Arc<Resource>| {
                insight
                    .spec::<ZoneInsight>()
                    .is_ok_and(|spec| spec.release() <= Some(UrsaRelease::V0_7))
            };
            let insights = self.catalog.list(Kind::ZoneInsight);
            insights.iter().filter(is_older).map(|insight| insight.name().to_owned()).collect()
        })
    }

    pub(crate) fn is_older_zone(&self, zone: &str) -> bool {
        self.older_zones().iter().any(|older| older == zone)
    }

    /// Returns the workload that a proxy's certificate names.
    pub(crate) fn certified_workload(&self, proxy: &ParsedResource<Dataplane>) -> Option<WorkloadNames> {
        let names = WorkloadNames::of(&proxy.resource)?;
        let is_omitted = self
            .insight(&proxy.resource)
            .and_then(|insight| insight.mtls)
            .is_some_and(|mtls| mtls.omits_workload);
        (!is_omitted && !self.has_spire_identity(proxy) && !self.is_older_zone(self.zone(&proxy.resource))).then_some(names)
    }

    /// Returns the access to an inbound or listener of a proxy.
    pub(crate) fn access(&self, proxy: &ParsedResource<Dataplane>, section: &str, is_http: bool) -> PortAccess {
        let mut access = PortAccess::new(&self.matched(proxy), section, self.accepts(proxy, section), is_http);
        if self.is_older_zone(self.zone(&proxy.resource)) {
            access.plain_text_paths.clear();
        }
        access
    }

    /// Returns when a proxy was lost, or `None` if it has a Dataplane.
    pub(super) fn lost_at(&self, proxy: &Resource) -> Option<Timestamp> {
        let mut lost = self.lost.iter();
        lost.find(|(one, _)| std::ptr::eq(&raw const *one.resource, proxy))
            .map(|(_, time)| *time)
    }

    /// Returns when a certificate of this mesh that was issued up to `issued` expires at the latest. Returns `None` if nothing limits a
    /// proxy's calls that way: SPIRE renews certificates without the control plane, and plain text needs none.
    pub(super) fn latest_expiry(&self, issued: Timestamp) -> Option<Timestamp> {
        let lifetimes = self.identities.iter().map(|one| one.spec.certificate_lifetime());
        let longest = lifetimes.max().filter(|_| !self.identities.iter().any(|one| one.spec.is_spire()))?;
        Some(Timestamp(issued.0.saturating_add(u64::try_from(longest.as_millis()).ok()?)))
    }

    /// Returns when the certificate expires that the zone has last issued to a proxy.
    pub(super) fn certificate_expiry(&self, proxy: &Resource) -> Option<Timestamp> {
        Timestamp::parse_rfc3339(&self.insight(proxy)?.mtls?.certificate_expiration_time?)
    }

    /// Returns the merged policies of a proxy.
    pub(crate) fn matched(&self, proxy: &ParsedResource<Dataplane>) -> Arc<ProxyPolicies> {
        let mut known = self.matched.lock();
        let entry = known.entry(proxy.resource.name().to_owned());
        entry.or_insert_with(|| Arc::new(self.picture.matched(proxy))).clone()
    }

    /// Returns the callers that can connect to an inbound or listener of a proxy.
    pub(crate) fn accepts(&self, proxy: &ParsedResource<Dataplane>, section: &str) -> AcceptedCallers {
        let certificate = match self.security(proxy) {
            Security::Certificate(_) | Security::Missing(_) => ProxyCertificate::Present,
            // Kuma's own proxies ignore their permissions without a certificate.
            Security::None if labels::is_stand_in(&proxy.resource.labels) => ProxyCertificate::NotUsed,
            Security::None => {
                let trusts = self.catalog.list_in(Kind::MeshTrust, self.mesh);
                ProxyCertificate::absent(identity::are_used(!self.identities.is_empty(), &trusts))
            }
        };
        AcceptedCallers::at(&self.matched(proxy), section, certificate)
    }

    /// Returns a proxy that makes the calls of an edge, and the port that it calls.
    pub(crate) fn ends_of(&self, edge: &TrafficEdge) -> Option<(&Arc<ParsedResource<Dataplane>>, DestinationPort<'_>)> {
        let caller = self.proxies.iter().find(|proxy| evidence::caller(&proxy.resource) == edge.from)?;
        Some((caller, self.port_of(&edge.to)?))
    }

    /// Returns the port that the traffic statistics call `callee`.
    pub(crate) fn port_of(&self, callee: &CalledServicePort) -> Option<DestinationPort<'_>> {
        let named = self.picture.destinations.named(&callee.name).iter();
        let mut ports = named.flat_map(|destination| destination.ports().iter().map(move |port| DestinationPort { destination, port }));
        ports.find(|port| evidence::callee(port.kri()) == *callee)
    }

    /// The zone of a resource, or an empty string if it is unknown.
    pub(crate) fn zone<'r>(&self, resource: &'r Resource) -> &'r str
    where
        'a: 'r,
    {
        resource.zone().or(self.here).unwrap_or_default()
    }

    /// Whether the proxies of `zone` are known here. A global control plane knows all proxies; a zone control plane knows its own.
    pub(crate) fn knows_proxies_of(&self, zone: &str) -> bool {
        self.here.is_none_or(|here| here == zone)
    }

    pub(super) fn insight(&self, proxy: &Resource) -> Option<DataplaneInsight> {
        health::insight_of(self.catalog, proxy)
    }

    pub(super) fn connection(&self, proxy: &Resource) -> Connection {
        if health::is_zone_offline(self.catalog, self.here, self.zone(proxy)) {
            return Connection::Unknown;
        }
        match self.insight(proxy) {
            _ if ursa_model::labels::is_stand_in(&proxy.labels) => Connection::AtKuma,
            Some(insight) if insight.is_online() => Connection::Online,
            Some(insight) => Connection::Offline(insight.subscriptions.into_iter().next_back().and_then(|s| s.disconnect_time)),
            None => Connection::Offline(None),
        }
    }

    /// Whether a proxy disconnected so long ago that the newest reported calls were made afterwards.
    pub(super) fn has_left_long_ago(&self, proxy: &Resource) -> bool {
        const LONG_AGO_MS: u64 = 15_000;
        let Connection::Offline(since) = self.connection(proxy) else {
            return false;
        };
        since
            .as_deref()
            .and_then(Timestamp::parse_rfc3339)
            .is_none_or(|since| since.0 + LONG_AGO_MS <= self.now.0)
    }

    /// Whether a proxy's Envoy binds its outbounds to the virtual IPs of services.
    pub(super) fn binds_outbounds(&self, proxy: &Resource) -> bool {
        self.insight(proxy).is_some_and(|insight| insight.binds_outbounds())
    }

    /// Whether a MeshIdentity may have issued certificates in a zone. Normally the evidence is the identity's MeshTrust, which the zone
    /// creates before the first certificate. If the operator provides the trust or SPIRE is used, there is no such evidence and the result
    /// is `true`.
    fn may_have_issued(&self, identity: &ParsedResource<MeshIdentity>, zone: &str) -> bool {
        let kri = identity.kri().to_string();
        let is_its_own = |trust: &Arc<Resource>| {
            let status: MeshTrustStatus = trust.status().unwrap_or_default();
            self.zone(trust) == zone && status.origin.and_then(|origin| origin.kri).as_ref() == Some(&kri)
        };
        identity.spec.needs_given_trust()
            || identity.spec.is_spire()
            || self.catalog.list_in(Kind::MeshTrust, self.mesh).iter().any(is_its_own)
    }

    /// Returns the SPIFFE ID that a proxy with these labels gets in `zone`. While another MeshIdentity takes over, the ID of the proxy's
    /// present certificate is there too.
    pub(crate) fn spiffe_ids(&self, proxy: &ParsedResource<Dataplane>, zone: &str) -> BTreeSet<String> {
        let of_zone = self.identities.iter().filter(|i| i.resource.zone().is_none_or(|z| z == zone));
        let selecting = identity::selecting(of_zone, proxy);
        let issuer = selecting.first().filter(|issuer| issuer.spec.provider.is_some());
        let mut ids = BTreeSet::from_iter(issuer.and_then(|issuer| identity::spiffe_id(issuer, zone, proxy).ok()));
        if selecting.len() > 1
            && self.zone(&proxy.resource) == zone
            && let Security::Certificate(id) = self.security(proxy)
        {
            ids.insert(id);
        }
        ids
    }

    /// Whether the best MeshIdentity of a proxy takes its certificates from SPIRE.
    pub(super) fn has_spire_identity(&self, proxy: &ParsedResource<Dataplane>) -> bool {
        let zone = self.zone(&proxy.resource);
        let of_zone = self.identities.iter().filter(|i| i.resource.zone().is_none_or(|z| z == zone));
        identity::selecting(of_zone, proxy).first().is_some_and(|best| best.spec.is_spire())
    }

    pub(super) fn security(&self, proxy: &ParsedResource<Dataplane>) -> Security {
        let zone = self.zone(&proxy.resource);
        // Skip identities that were created in other zones. A global control plane stores the identities of all zones.
        let of_zone = self.identities.iter().filter(|i| i.resource.zone().is_none_or(|z| z == zone));
        let selecting = identity::selecting(of_zone, proxy);
        let Some(first) = selecting.first().copied().filter(|_| !super::without_sidecar::is_stand_in(proxy)) else {
            return Security::None;
        };
        let named = |issuer: &ParsedResource<MeshIdentity>| match identity::spiffe_id(issuer, zone, proxy) {
            Ok(id) => Security::Certificate(id),
            Err(why) => Security::Missing(format!("MeshIdentity {} gives it no name: {why}", issuer.resource.display_name())),
        };
        // A MeshIdentity takes effect once it has issued a certificate. One without a provider takes effect immediately, because it never
        // issues certificates.
        let in_force = selecting
            .iter()
            .find(|i| i.spec.provider.is_none() || self.may_have_issued(i, zone));
        // Assume that the proxy has its certificate, because the control plane cannot see certificates that SPIRE or Kuma issues.
        // It does not know the certificate of a lost proxy either.
        let is_unseen = self.lost_at(&proxy.resource).is_some() || self.connection(&proxy.resource) == Connection::AtKuma;
        if let Some(unseen) = in_force.filter(|i| i.spec.is_spire() || is_unseen) {
            return named(unseen);
        }
        // An insight keeps the last certificate after its identity has stopped selecting the proxy.
        let in_force = in_force.filter(|identity| identity.spec.provider.is_some());
        let is_current = |issuer: &str| in_force.is_some() || (first.spec.provider.is_some() && first.kri().to_string() == issuer);
        let issued = self.insight(&proxy.resource).and_then(|insight| insight.mtls);
        let Some(issued) = issued.filter(|issued| !issued.issued_backend.is_empty() && is_current(&issued.issued_backend)) else {
            return match in_force {
                None => Security::None,
                Some(identity) => Security::Missing(format!(
                    "MeshIdentity {} selects it and has issued no certificate to it{}",
                    identity.resource.display_name(),
                    reason(&identity.resource)
                )),
            };
        };
        let ends = issued.certificate_expiration_time.unwrap_or_default();
        if Timestamp::parse_rfc3339(&ends).is_some_and(|ends| ends < self.now) {
            return Security::Missing(format!("its certificate expired at {ends}"));
        }
        let issuer = selecting
            .iter()
            .find(|i| i.kri().to_string() == issued.issued_backend)
            .unwrap_or(&first);
        named(issuer)
    }
}

/// Returns the reason why an identity is not ready, if its status gives one.
fn reason(identity: &Resource) -> String {
    let status: MeshIdentityStatus = identity.status().unwrap_or_default();
    let unready = status.conditions.into_iter().find(|c| c.kind == "Ready" && c.status == "False");
    unready.map_or_else(String::new, |condition| format!(": {}", condition.message))
}

impl MeshDiagnosisState<'_> {
    /// At a zone control plane, sets the resource's origin label to `zone`. A zone control plane rejects writes without that label.
    pub(crate) fn label_origin(&self, resource: &mut serde_json::Value) {
        if self.here.is_some() {
            resource["labels"] = serde_json::json!({labels::ORIGIN: "zone"});
        }
    }
}
