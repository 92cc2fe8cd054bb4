//! The proxies, gateways and services of one mesh, read only when a finding needs them.
//! Invariant: a Dataplane is parsed at most once, and only if its labels fit a policy that is examined.

use std::{
    cell::{OnceCell, RefCell},
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use serde_json::Value;
use ursa_model::{
    Kind, Resource, ResourceKey, ResourceOrigin, ResourceSpec,
    kind::{
        common::TargetKind, dataplane::Dataplane, mesh::has_open_guards_in_0_7, mesh_external_service::MeshExternalService,
        mesh_gateway::MeshGateway, mesh_identity::MeshIdentity, mesh_multi_zone_service::MeshMultiZoneService, zone_insight::ZoneInsight,
    },
    labels,
    release::UrsaRelease,
};
use ursa_policy::{
    DestinationIndex, ParsedPolicy, ParsedResource,
    order::PolicyRank,
    select::{has_labels, is_shadow},
    selects,
};
use ursa_state::{ControlPlaneRole, ResourceCatalog};

use super::{Authorization, ports::Port};

/// The kind and the display name of the services that a reference can match, and the zone of the proxy that resolves it.
type ServicesKey = (Kind, Option<String>, String);

/// A cache of what the findings about one mesh read. Use one survey for many resources of the mesh.
pub struct MeshCheckCache {
    pub(super) catalog: ResourceCatalog,
    pub(super) mesh: String,
    open_zones: OnceCell<BTreeSet<String>>,
    proxies: OnceCell<Proxies>,
    gateways: OnceCell<Vec<(ParsedPolicy, MeshGateway)>>,
    external_services: OnceCell<Vec<Arc<ParsedResource<MeshExternalService>>>>,
    identities: OnceCell<Vec<Arc<ParsedResource<MeshIdentity>>>>,
    authorizations: OnceCell<Vec<(ParsedPolicy, Vec<Authorization>)>>,
    policies: RefCell<BTreeMap<Kind, Arc<[ParsedPolicy]>>>,
    services: RefCell<BTreeMap<ServicesKey, Arc<DestinationIndex>>>,
}

struct Proxies {
    all: Vec<Proxy>,
    /// Indexes into `all`, by the label `kuma.io/workload`.
    by_workload: HashMap<String, Vec<usize>>,
}

/// A Dataplane whose spec is parsed at its first use.
pub(super) struct Proxy {
    pub(super) resource: Arc<Resource>,
    pub(super) parsed: OnceCell<Option<Box<ParsedResource<Dataplane>>>>,
}

impl Proxy {
    pub(super) fn parsed(&self) -> Option<&ParsedResource<Dataplane>> {
        let parse = || {
            let (resource, spec) = (self.resource.clone(), self.resource.spec.read().ok()?);
            Some(Box::new(ParsedResource { resource, spec }))
        };
        self.parsed.get_or_init(parse).as_deref()
    }

    /// Returns the proxy with an empty spec, for code that reads only its labels.
    pub(super) fn without_spec(&self) -> ParsedResource<Dataplane> {
        ParsedResource {
            resource: self.resource.clone(),
            spec: Dataplane::default(),
        }
    }
}

impl MeshCheckCache {
    /// Creates an empty survey of a mesh.
    pub fn new(catalog: &ResourceCatalog, mesh: &str) -> Self {
        Self {
            catalog: catalog.clone(),
            mesh: mesh.to_owned(),
            open_zones: OnceCell::new(),
            proxies: OnceCell::new(),
            gateways: OnceCell::new(),
            external_services: OnceCell::new(),
            identities: OnceCell::new(),
            authorizations: OnceCell::new(),
            policies: RefCell::default(),
            services: RefCell::default(),
        }
    }

    pub(super) fn list(&self, kind: Kind) -> Vec<Arc<Resource>> {
        self.catalog.list_in(kind, &self.mesh)
    }

    /// Whether a zone of 0.7 lets connections pass at a port of this mesh that cannot run its guards.
    pub(super) fn is_open_in_0_7(&self) -> bool {
        let itself = ResourceKey::mesh_itself(&self.mesh).ok().and_then(|key| self.catalog.get(&key));
        itself.is_some_and(|mesh| has_open_guards_in_0_7(&mesh.labels))
    }

    /// Returns the zones in which a port lets connections pass if it cannot run its guards. A zone control plane knows of none.
    pub(super) fn open_zones(&self) -> &BTreeSet<String> {
        self.open_zones.get_or_init(|| {
            let closes =
                |zone: ZoneInsight| zone.ursa_closed_guards && !(zone.release() == Some(UrsaRelease::V0_7) && self.is_open_in_0_7());
            let insights = self.catalog.list_in(Kind::ZoneInsight, "").into_iter();
            let open = insights.filter(|zone| !zone.spec::<ZoneInsight>().is_ok_and(closes));
            open.map(|zone| zone.name().to_owned()).collect()
        })
    }

    fn parsed<T: ResourceSpec>(&self, kind: Kind) -> Vec<Arc<ParsedResource<T>>> {
        let all = self.list(kind).into_iter();
        all.filter_map(|stored| ParsedResource::parse(stored).ok()).map(Arc::new).collect()
    }

    /// Returns a resource's name for messages, such as `web.shop in east`.
    pub(super) fn title(&self, resource: &Resource) -> String {
        self.placed(resource.display_name(), resource)
    }

    /// Adds the namespace of `resource` to `name`. At the global control plane, it also adds the zone.
    pub(super) fn placed(&self, name: &str, resource: &Resource) -> String {
        let mut title = name.to_owned();
        if let Some(namespace) = namespace(resource) {
            title.extend([".", namespace]);
        }
        if let Some(zone) = resource.zone().filter(|_| self.catalog.role == ControlPlaneRole::Global) {
            title.extend([" in ", zone]);
        }
        title
    }

    fn index(&self) -> &Proxies {
        self.proxies.get_or_init(|| {
            let unparsed = |resource| Proxy {
                resource,
                parsed: OnceCell::new(),
            };
            let all: Vec<Proxy> = self.list(Kind::Dataplane).into_iter().map(unparsed).collect();
            let mut by_workload: HashMap<String, Vec<usize>> = HashMap::new();
            for (i, proxy) in all.iter().enumerate() {
                let workload = proxy.resource.label(labels::WORKLOAD).unwrap_or_default();
                by_workload.entry(workload.to_owned()).or_default().push(i);
            }
            Proxies { all, by_workload }
        })
    }

    pub(super) fn proxies(&self) -> &[Proxy] {
        &self.index().all
    }

    /// Returns the proxies that a policy may select, judged by their labels, zone and namespace. No spec is parsed.
    pub(super) fn candidates(&self, policy: &ParsedPolicy) -> Vec<&Proxy> {
        let Proxies { all, by_workload } = self.index();
        let target = policy.target.as_ref().filter(|target| target.kind == TargetKind::Dataplane);
        let wanted = target.and_then(|target| target.labels.as_ref());
        let fits = |proxy: &&Proxy| {
            wanted.is_none_or(|wanted| has_labels(&proxy.resource, wanted))
                && selects(&policy.resource, None, &proxy.without_spec()).is_ok_and(|selected| !selected.is_empty())
        };
        match wanted.and_then(|wanted| wanted.get(labels::WORKLOAD)) {
            Some(workload) => {
                let own = by_workload.get(workload).into_iter().flatten();
                own.filter_map(|i| all.get(*i)).filter(fits).collect()
            }
            None => all.iter().filter(fits).collect(),
        }
    }

    /// Returns the stored policies of a kind, without shadow policies.
    pub(super) fn policies(&self, kind: Kind) -> Arc<[ParsedPolicy]> {
        let read = || {
            let stored = self.list(kind).into_iter().filter(|stored| !is_shadow(stored));
            stored.filter_map(|stored| ParsedPolicy::parse(stored).ok()).collect()
        };
        self.policies.borrow_mut().entry(kind).or_insert_with(read).clone()
    }

    /// Returns a test whether the merged policies of `policy`'s kind switch a feature off at a port. `is_on` reads the feature's field of one rule, and
    /// returns `None` if the rule does not set it. `policy` replaces its stored version.
    pub(super) fn switched_off(&self, policy: &ParsedPolicy, is_on: fn(&Value) -> Option<bool>) -> impl Fn(&Port<'_>) -> bool + use<> {
        let stored = self.policies(policy.kind());
        let all = stored
            .iter()
            .filter(|other| other.resource.key != policy.resource.key)
            .chain([policy]);
        let setting = |policy: &ParsedPolicy| policy.rules.iter().rev().find_map(|rule| is_on(&rule.conf));
        let mut setting: Vec<(&ParsedPolicy, bool)> = all.filter_map(|policy| Some((policy, setting(policy)?))).collect();
        setting.sort_by(|(a, _), (b, _)| rank(a).cmp(&rank(b)));
        // Policies below the lowest one that switches the feature off cannot change the result.
        let deciding = setting.into_iter().skip_while(|(_, is_on)| *is_on);
        let deciding: Vec<(ParsedPolicy, bool)> = deciding.map(|(policy, is_on)| (policy.clone(), is_on)).collect();
        move |port: &Port<'_>| {
            let last = deciding.iter().rev().find(|(policy, _)| port.is_selected_by(policy));
            last.is_some_and(|(_, is_on)| !is_on)
        }
    }

    /// Returns the MeshGateways, in rising precedence.
    pub(super) fn gateways(&self) -> &[(ParsedPolicy, MeshGateway)] {
        self.gateways.get_or_init(|| {
            let policies = self.policies(Kind::MeshGateway);
            let typed = |policy: &ParsedPolicy| Some((policy.clone(), policy.resource.spec().ok()?));
            let mut all: Vec<(ParsedPolicy, MeshGateway)> = policies.iter().filter_map(typed).collect();
            all.sort_by(|(a, _), (b, _)| rank(a).cmp(&rank(b)));
            all
        })
    }

    pub(super) fn external_services(&self) -> &[Arc<ParsedResource<MeshExternalService>>] {
        self.external_services.get_or_init(|| self.parsed(Kind::MeshExternalService))
    }

    pub(super) fn identities(&self) -> &[Arc<ParsedResource<MeshIdentity>>] {
        self.identities.get_or_init(|| self.parsed(Kind::MeshIdentity))
    }

    /// Returns the stored MeshTrafficPermissions that have external authorization.
    pub(super) fn authorizations(&self) -> &[(ParsedPolicy, Vec<Authorization>)] {
        self.authorizations.get_or_init(|| {
            let stored = self
                .list(Kind::MeshTrafficPermission)
                .into_iter()
                .filter(|stored| !is_shadow(stored));
            let read = |stored: Arc<Resource>| {
                let all = Some(Authorization::all_of(&stored)).filter(|all| !all.is_empty())?;
                Some((ParsedPolicy::parse(stored).ok()?, all))
            };
            stored.filter_map(read).collect()
        })
    }

    /// Returns the services of a kind as the proxies of `zone` see them. With a display name, returns only the services of that name.
    pub(super) fn services(&self, kind: Kind, name: Option<&str>, zone: &str) -> Arc<DestinationIndex> {
        let read = || {
            let is_named = |resource: &Resource| name.is_none_or(|name| resource.display_name() == name);
            let is_wanted = |resource: &Resource| resource.kind() == kind && is_named(resource);
            let multi_zone = self.seen_in::<MeshMultiZoneService>(zone, Kind::MeshMultiZoneService, is_wanted);
            let is_member = |service: &Resource| {
                let mut selectors = multi_zone.iter().map(|multi| &multi.spec.selector.mesh_service.match_labels);
                selectors.any(|wanted| service.matches_labels(wanted))
            };
            let services = self.seen_in(zone, Kind::MeshService, |service| is_wanted(service) || is_member(service));
            let external = self.seen_in(zone, Kind::MeshExternalService, is_wanted);
            Arc::new(DestinationIndex::new(services, multi_zone).with_external(external))
        };
        let key = (kind, name.map(str::to_owned), zone.to_owned());
        self.services.borrow_mut().entry(key).or_insert_with(read).clone()
    }

    /// Returns the resources of a kind as `zone` stores them. A zone gets the MeshServices of other zones with the origin `global`, and does not get
    /// their other services.
    fn seen_in<T: ResourceSpec>(&self, zone: &str, kind: Kind, is_wanted: impl Fn(&Resource) -> bool) -> Vec<Arc<ParsedResource<T>>> {
        let seen = |stored: Arc<Resource>| {
            if self.catalog.role == ControlPlaneRole::Zone || is_known_in(&stored, zone) {
                return Some(stored);
            }
            let mut copy = (kind == Kind::MeshService).then(|| Resource::clone(&stored))?;
            copy.labels.insert(labels::ORIGIN.to_owned(), "global".to_owned());
            Some(Arc::new(copy))
        };
        let wanted = self.list(kind).into_iter().filter(|stored| is_wanted(stored)).filter_map(seen);
        wanted.filter_map(|seen| ParsedResource::parse(seen).ok()).map(Arc::new).collect()
    }
}

pub(super) fn rank(policy: &ParsedPolicy) -> PolicyRank<'_> {
    PolicyRank::of_rule(&policy.resource, policy.target.as_ref(), 0)
}

/// Returns the Kubernetes namespace of a resource, if it has one.
pub(super) fn namespace(resource: &Resource) -> Option<&str> {
    resource.label(labels::K8S_NAMESPACE).filter(|namespace| !namespace.is_empty())
}

/// Whether a resource was created at the global control plane or in `zone`. An empty `zone` stands for an unknown one, which has every resource.
pub(super) fn is_known_in(resource: &Resource, zone: &str) -> bool {
    zone.is_empty() || resource.origin() != Some(ResourceOrigin::Zone) || resource.zone().is_none_or(|own| own == zone)
}
