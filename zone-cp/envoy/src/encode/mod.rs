//! Encodes a [`ProxyConfigPlan`] as Envoy's messages, and caches the bytes, so that proxies with an equal resource share one encoding. Invariant: versions are
//! hashes of the plan, never of encoded bytes, because the messages hold hash maps and equal ones encode differently.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt, mem,
    sync::Arc,
};

use parking_lot::Mutex;
use prost::Message;
use serde::Serialize;
use sha2::{Digest, Sha256};
use ursa_zone_xds::admission::{AdmittedCallers, list_in};

use self::apart::{EcdsListener, Part};
use super::plan::{ClusterPlan, ListenerPlan, ProxyConfigPlan, RouteConfig, listener::ConnectionHandler};
use crate::snapshot::{ProxySnapshot, XdsName, XdsResource, XdsResourceFallbacks, XdsType};

mod adaptive;
mod admission;
mod apart;
mod balancer;
mod call_log;
mod caller;
mod choice;
mod cluster;
mod common;
mod connection_filters;
pub(crate) mod crossing;
pub(crate) mod defaults;
mod endpoint;
mod gateway;
pub(crate) mod guard_slot;
pub(crate) mod handshake;
mod health_check;
pub(crate) mod hidden_filters;
pub(crate) mod lingering;
mod listener;
mod metrics;
pub(crate) mod module;
pub(crate) mod named_hosts;
mod names;
pub(crate) mod on_demand;
mod outcomes;
mod outside;
mod predicate;
mod rbac;
pub(crate) mod refusal;
mod renewal;
pub(crate) mod request_patterns;
mod retry_budget;
mod retry_marks;
pub(crate) mod revocation;
mod route;
mod secret;
pub(crate) mod tables;

pub(super) use apart::CONNECTION_LIMIT;
pub(super) use caller::CALLER_ID;
pub(super) use common::{boolean, duration, fraction, grpc, inline_text, regex, sds, text, uint};
pub(super) use names::add_documents;
pub(super) use rbac::{denials, refuse_server_names, request_check};
pub(super) use request_patterns::UNCLEAR_PATH;
pub(super) use route::{header_options, matcher as route_matcher};

/// Returns the version of a type's encoding, which is part of every resource version. Raise it when the encoding of an unchanged plan changes.
/// Otherwise an Envoy that reconnects after an upgrade of the control plane would keep the old encoding. A listener that is encoded
/// differently closes its connections.
const fn encoding(kind: XdsType) -> u32 {
    match kind {
        XdsType::Secret | XdsType::Endpoint | XdsType::Listener => 1,
        XdsType::Cluster | XdsType::Filter | XdsType::Route => 2,
    }
}

/// Maximum size of each of the cache's two generations, in bytes, including names and versions. It
/// fits a zone with 5,000 distinct resources of 3 KiB.
const GENERATION_BYTES: usize = 16 * 1024 * 1024;

/// Size of the young generation below which unused resources stay in the cache, in bytes.
const SMALL_BYTES: usize = 512 * 1024;

/// Approximate memory of a cache entry without its content (key, version and map slot), in bytes.
const ENTRY_OVERHEAD: usize = 160;

/// Initial size of the buffer for a resource's JSON, in bytes. Most resources fit.
const USUAL_LENGTH: usize = 4096;

/// Cache key: the type and the full hash, so that different contents cannot collide.
type Key = (XdsType, [u8; 32]);

/// Encoded resources by type and name.
pub(super) type ByType = BTreeMap<XdsType, BTreeMap<XdsName, XdsResource>>;

/// Encodes resources, and caches the bytes for other proxies. The cache is bounded, so an entry
/// that was not used for a while is dropped.
#[derive(Default)]
pub(super) struct EncodingCache {
    cache: Mutex<Cache>,
}

/// A cache with two generations. When the young generation is full, it replaces the old generation.
/// A hit in the old generation moves the entry back to the young generation.
///
/// Whenever the young generation has doubled, the resources that no proxy uses are dropped. So the cache of a small zone stays small.
#[derive(Default)]
struct Cache {
    young: HashMap<Key, XdsResource>,
    old: HashMap<Key, XdsResource>,
    /// Size of the young generation.
    bytes: usize,
    /// Size of the young generation after unused resources were last dropped.
    used_bytes: usize,
}

impl fmt::Debug for EncodingCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cache = self.cache.lock();
        write!(f, "{} + {} resources", cache.young.len(), cache.old.len())
    }
}

impl EncodingCache {
    /// For each listener or filter with access logs, encodes a copy without them. The copy is sent if Envoy rejects the original, because
    /// the control plane cannot know which log files an Envoy can open.
    pub(super) fn without_logs(&self, plan: &ProxyConfigPlan) -> XdsResourceFallbacks {
        let mut fallbacks = XdsResourceFallbacks::new();
        for (name, listener) in plan
            .listeners
            .iter()
            .filter(|(_, listener)| listener.has_logs() || listener.has_traces())
        {
            let apart = apart(name, listener, plan);
            if let Some(plain) = apart.as_ref().map_or(listener, |apart| &apart.fixed).without_logs() {
                let resource = self.listener(None, name, &plain, apart.as_ref());
                fallbacks.insert((XdsType::Listener, name.clone()), vec![resource]);
            }
            for (name, part) in apart.iter().flat_map(EcdsListener::parts) {
                for plain in part.fallbacks() {
                    let resource = self.shared(None, XdsType::Filter, name, &plain, || plain.encode(name));
                    fallbacks.entry((XdsType::Filter, name.clone())).or_default().push(resource);
                }
            }
        }
        fallbacks
    }

    /// Encodes the last two fallbacks of a listener with guards: the listener without patches and logs, and then that one after `close`.
    pub(super) fn closed_listener(
        &self,
        name: &str,
        listener: &ListenerPlan,
        plan: &ProxyConfigPlan,
        close: fn(&mut ListenerPlan),
    ) -> [XdsResource; 2] {
        let apart = apart(name, listener, plan);
        let fixed = apart.as_ref().map_or(listener, |apart| &apart.fixed);
        let mut plain = fixed.without_logs().unwrap_or_else(|| fixed.clone());
        let guarded = self.listener(None, name, &plain, apart.as_ref());
        close(&mut plain);
        let encode = || {
            apart
                .as_ref()
                .map_or_else(|| listener::encode(name, &plain), |apart| apart.encode(name, &plain))
        };
        let closed = self.closed(XdsType::Listener, &guarded, encode);
        [guarded, closed]
    }

    /// Encodes the last fallback of the route configuration `guarded`.
    pub(super) fn closed_routes(&self, guarded: &XdsResource, closed: impl FnOnce() -> RouteConfig) -> XdsResource {
        self.closed(XdsType::Route, guarded, || route::encode(&guarded.name, &closed()))
    }

    fn closed<M: Message>(&self, kind: XdsType, guarded: &XdsResource, encode: impl FnOnce() -> M) -> XdsResource {
        let hash = digest(kind, &guarded.name, &("closed", &guarded.version));
        self.cached(None, kind, &guarded.name, &hash, || guarded.closed(kind, encode().encode_to_vec()))
    }

    /// Encodes a plan.
    pub(super) fn resources(&self, plan: &ProxyConfigPlan) -> ByType {
        self.resources_after(plan, [], None)
    }

    /// Encodes the clusters and routes of an outbound.
    pub(super) fn outbound(
        &self,
        name: &str,
        clusters: &[(String, ClusterPlan)],
        routes: Option<&RouteConfig>,
    ) -> Vec<(XdsType, XdsResource)> {
        let clusters = clusters.iter().map(|(name, cluster)| {
            let resource = self.shared(None, XdsType::Cluster, name, cluster, || cluster::encode(name, cluster));
            (XdsType::Cluster, resource)
        });
        let routes = routes.map(|routes| {
            let resource = self.shared(None, XdsType::Route, name, routes, || route::encode(name, routes));
            (XdsType::Route, resource)
        });
        clusters.chain(routes).collect()
    }

    /// Encodes a plan, and adds the already encoded resources in `encoded`. If both have a resource of the same name, the plan's resource
    /// wins. Unchanged resources are reused from the earlier snapshot `before`.
    pub(super) fn resources_after<'a>(
        &self,
        plan: &ProxyConfigPlan,
        encoded: impl IntoIterator<Item = &'a (XdsType, XdsResource)>,
        before: Option<&ProxySnapshot>,
    ) -> ByType {
        let mut resources = ByType::new();
        let mut put = |kind: XdsType, resource: XdsResource| {
            resources.entry(kind).or_default().insert(resource.name.clone(), resource);
        };
        for (kind, resource) in encoded {
            put(*kind, resource.clone());
        }
        for (name, secret) in &plan.secrets {
            let resource = if secret.is_private() {
                let hash = digest(XdsType::Secret, name, secret);
                unchanged(before, XdsType::Secret, name, &hash)
                    .unwrap_or_else(|| fresh(XdsType::Secret, name, &hash, secret::encode(name, secret)))
            } else {
                self.shared(before, XdsType::Secret, name, secret, || secret::encode(name, secret))
            };
            put(XdsType::Secret, resource);
        }
        for (name, cluster) in &plan.clusters {
            let resource = self.shared(before, XdsType::Cluster, name, cluster, || cluster::encode(name, cluster));
            put(XdsType::Cluster, resource);
        }
        for (_, resource) in endpoints(plan) {
            put(XdsType::Endpoint, resource);
        }
        let guards = plan.listeners.values().flat_map(|listener| &listener.chains);
        let guards = guards.filter(|chain| chain.tls.is_some()).count();
        let mut trusted: BTreeMap<&str, &[String]> = BTreeMap::new();
        let mut generations: BTreeMap<String, BTreeSet<Option<Arc<str>>>> = BTreeMap::new();
        for (name, listener) in &plan.listeners {
            for chain in &listener.chains {
                if let (ConnectionHandler::Http(http), Some(tls)) = (&chain.handler, &chain.tls) {
                    trusted.insert(&http.routes, &tls.prefixes);
                }
            }
            let apart = apart(name, listener, plan);
            let fixed = apart.as_ref().map_or(listener, |apart| &apart.fixed);
            put(XdsType::Listener, self.listener(before, name, fixed, apart.as_ref()));
            for (name, part) in apart.iter().flat_map(EcdsListener::parts) {
                put(XdsType::Filter, self.filter(before, name, part, guards));
                if let Part::Http { manager, generation } = part {
                    generations.entry(manager.routes.clone()).or_default().insert(generation.clone());
                }
            }
        }
        for (name, listener) in plan.metrics.iter().flat_map(|metrics| &metrics.listeners) {
            let resource = self.shared(before, XdsType::Listener, name, listener, || metrics::encode(name, listener));
            put(XdsType::Listener, resource);
        }
        for (name, routes) in &plan.routes {
            let permissions = routes.routes.first().and_then(|route| route.permissions.as_ref());
            let resource = match permissions.zip(trusted.get(name.as_str())) {
                Some((permissions, trusted)) => {
                    // The chain's own guard has its trust domains.
                    let domains = routes.module_callers.as_ref().map(|_| Box::default());
                    let admission = AdmittedCallers {
                        domains,
                        ..admission::of_permissions(permissions, trusted)
                    };
                    self.guarded_routes(before, name, routes, &admission, guards)
                }
                None => self.shared(before, XdsType::Route, name, routes, || route::encode(name, routes)),
            };
            put(XdsType::Route, resource);
        }
        for (name, current) in generations.iter().filter(|(_, current)| current.iter().any(Option::is_some)) {
            if let Some(routes) = resources.get_mut(&XdsType::Route).and_then(|all| all.get_mut(name.as_str())) {
                let hash = digest(XdsType::Route, name, &(&routes.version, current));
                let encode = || {
                    let version = version_after(&hash, Some(&routes.version));
                    XdsResource::new(XdsType::Route, name, version, renewal::routes(&routes.bytes, current))
                };
                *routes = self.cached(before, XdsType::Route, name, &hash, encode);
            }
        }
        resources
    }

    /// Encodes a listener. With `apart`, `listener` is what stays of it.
    fn listener(&self, before: Option<&ProxySnapshot>, name: &str, listener: &ListenerPlan, apart: Option<&EcdsListener>) -> XdsResource {
        let encode = || apart.map_or_else(|| listener::encode(name, listener), |apart| apart.encode(name, listener));
        self.shared(before, XdsType::Listener, name, &(listener, apart.is_some()), encode)
    }

    /// Encodes a filter of a proxy that has this many `guards`.
    fn filter(&self, before: Option<&ProxySnapshot>, name: &str, part: &Part, guards: usize) -> XdsResource {
        let Some(admission) = part.admission() else {
            return self.shared(before, XdsType::Filter, name, part, || part.encode(name));
        };
        // The version must not change with the number of guards, unless the list no longer fits.
        let list = admission.list(guards);
        let hash = digest(XdsType::Filter, name, &(part, list.is_empty()));
        let version = || format!("{} {list}", version(&hash)).into();
        let encode = || XdsResource::new(XdsType::Filter, name, version(), part.encode(name).encode_to_vec());
        self.cached(before, XdsType::Filter, name, &hash, encode)
    }

    /// Encodes the routes that have the permissions of an HTTP port, for a proxy that has this many `guards`.
    fn guarded_routes(
        &self,
        before: Option<&ProxySnapshot>,
        name: &str,
        routes: &RouteConfig,
        admission: &AdmittedCallers,
        guards: usize,
    ) -> XdsResource {
        // A hash takes the place of a list that is too long. Otherwise a new timeout would close connections.
        let list = Some(admission.list(guards)).filter(|list| !list.is_empty());
        let list = list.unwrap_or_else(|| fingerprint(admission).to_string());
        let hash = digest(XdsType::Route, name, &(routes, &list));
        let version = || format!("{} {list}", version(&hash)).into();
        let encode = || XdsResource::new(XdsType::Route, name, version(), route::encode(name, routes).encode_to_vec());
        self.cached(before, XdsType::Route, name, &hash, encode)
    }

    fn shared<M: Message>(
        &self,
        before: Option<&ProxySnapshot>,
        kind: XdsType,
        name: &str,
        plan: &impl Serialize,
        encode: impl FnOnce() -> M,
    ) -> XdsResource {
        let hash = digest(kind, name, plan);
        self.cached(before, kind, name, &hash, || fresh(kind, name, &hash, encode()))
    }

    fn cached(
        &self,
        before: Option<&ProxySnapshot>,
        kind: XdsType,
        name: &str,
        hash: &[u8; 32],
        encode: impl FnOnce() -> XdsResource,
    ) -> XdsResource {
        if let Some(known) = unchanged(before, kind, name, hash).or_else(|| self.cache.lock().get(&(kind, *hash))) {
            return known;
        }
        // Encode outside the lock. Two proxies may encode the same resource at once, which only wastes a little work.
        let resource = encode();
        self.cache.lock().insert((kind, *hash), resource.clone());
        resource
    }
}

impl Cache {
    fn get(&mut self, key: &Key) -> Option<XdsResource> {
        if let Some(found) = self.young.get(key) {
            return Some(found.clone());
        }
        let found = self.old.remove(key)?;
        self.insert(*key, found.clone());
        Some(found)
    }

    fn insert(&mut self, key: Key, resource: XdsResource) {
        let cost_of = |resource: &XdsResource| resource.bytes.len() + ENTRY_OVERHEAD;
        let cost = cost_of(&resource);
        if cost > GENERATION_BYTES {
            return;
        }
        if self.bytes > SMALL_BYTES.max(2 * self.used_bytes) {
            for generation in [&mut self.young, &mut self.old] {
                generation.retain(|_, resource| resource.is_shared());
            }
            self.bytes = self.young.values().map(cost_of).sum();
            self.used_bytes = self.bytes;
        }
        if self.bytes + cost > GENERATION_BYTES {
            self.old = mem::take(&mut self.young);
            (self.bytes, self.used_bytes) = (0, 0);
        }
        if self.young.insert(key, resource).is_none() {
            self.bytes += cost;
        }
    }
}

/// Takes a listener of a plan apart, unless it must keep its filters.
fn apart(name: &str, listener: &ListenerPlan, plan: &ProxyConfigPlan) -> Option<EcdsListener> {
    (!plan.whole_listeners.contains(name)).then(|| EcdsListener::new(name, listener, plan))
}

/// Encodes the endpoints of a plan. Each endpoint set caches its own encoding, so the shared cache is not used.
pub(super) fn endpoints(plan: &ProxyConfigPlan) -> impl Iterator<Item = (XdsName, XdsResource)> {
    plan.endpoints.iter().map(|(name, endpoints)| {
        let has_labels = plan.has_endpoint_labels;
        let resource = endpoints.encoded(name, has_labels, |all| {
            // The version must not change with a label that Envoy does not get.
            let bare = (!has_labels).then(|| all.without_labels());
            let sent = bare.as_ref().unwrap_or(all);
            let hash = digest(XdsType::Endpoint, name, &(sent, has_labels));
            fresh(XdsType::Endpoint, name, &hash, endpoint::encode(name, sent, has_labels))
        });
        (resource.name.clone(), resource)
    })
}

/// Encodes the filter with the text of a table, which belongs to the chain of this name.
pub(super) fn table(listener: &str, chain: &str, text: String) -> XdsResource {
    let part = Part::Table(text);
    let name = ursa_zone_xds::names::filter(listener, chain, part.suffix());
    fresh(XdsType::Filter, &name, &digest(XdsType::Filter, &name, &part), part.encode(&name))
}

/// Returns the resource from the earlier snapshot if its version matches `hash`.
fn unchanged(before: Option<&ProxySnapshot>, kind: XdsType, name: &str, hash: &[u8; 32]) -> Option<XdsResource> {
    let known = before?.of(kind).get(name)?;
    (u64::from_str_radix(known.version.split(' ').next()?, 16) == Ok(short(hash))).then(|| known.clone())
}

fn fresh(kind: XdsType, name: &str, hash: &[u8; 32], message: impl Message) -> XdsResource {
    XdsResource::new(kind, name, version(hash), message.encode_to_vec())
}

/// Builds a resource from bytes that were modified after encoding. Its version is the hash of
/// `because`, which must cover everything that the content depends on. `original` is the version before the modification.
pub(super) fn changed(kind: XdsType, name: &str, original: Option<&str>, because: &impl Serialize, bytes: Vec<u8>) -> XdsResource {
    XdsResource::new(kind, name, version_after(&digest(kind, name, because), original), bytes)
}

/// Returns the version of a modified resource. A guard keeps the list of callers from its `original` version.
fn version_after(hash: &[u8; 32], original: Option<&str>) -> Arc<str> {
    match original.and_then(list_in) {
        Some(list) => format!("{} {list}", version(hash)).into(),
        None => version(hash),
    }
}

/// Returns a short hash of a part of a plan, for the name of a route configuration or a filter. It does not follow [`encoding`],
/// because a new name closes connections.
pub(super) fn fingerprint(part: &impl Serialize) -> Arc<str> {
    version(&hash_json((1, XdsType::Route.short(), ""), part))
}

/// Returns a resource version: the first 16 hexadecimal digits of the hash, enough to tell successive contents apart.
fn version(hash: &[u8; 32]) -> Arc<str> {
    format!("{:016x}", short(hash)).into()
}

fn short(hash: &[u8; 32]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *hash;
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// Hash of a resource's canonical serialisation: JSON of structs and ordered maps, so field and key order are fixed.
fn digest(kind: XdsType, name: &str, plan: &impl Serialize) -> [u8; 32] {
    hash_json((encoding(kind), kind.short(), name), plan)
}

fn hash_json(header: (u32, &str, &str), plan: &impl Serialize) -> [u8; 32] {
    // Serialise into a buffer and hash it once. The serialiser writes a few bytes at a time, and hashing each write is slower.
    let mut text = Vec::with_capacity(USUAL_LENGTH);
    // Neither call can fail: the writer never fails, and a plan holds only values that JSON can express. If a new plan type broke this
    // rule, different plans would get equal versions, and the test over all plan types would fail.
    let header = serde_json::to_writer(&mut text, &header);
    let body = serde_json::to_writer(&mut text, plan);
    debug_assert!(header.is_ok() && body.is_ok(), "a plan must be representable in JSON");
    Sha256::digest(text).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource(megabytes: usize) -> XdsResource {
        XdsResource::new(XdsType::Cluster, "0", "0".into(), vec![0; megabytes * 1024 * 1024])
    }

    #[test]
    fn cache_keeps_what_is_used_and_stays_bounded() {
        let key = |n: u8| (XdsType::Cluster, [n; 32]);
        let mut cache = Cache::default();
        let (small, large) = (resource(1), resource(5));
        cache.insert(key(0), small.clone());
        for n in 1..=40 {
            cache.insert(key(n), large.clone());
            assert!(cache.get(&key(0)).is_some(), "used all the time");
            let held: usize = cache.young.values().chain(cache.old.values()).map(|r| r.bytes.len()).sum();
            assert!(held <= 2 * GENERATION_BYTES);
        }
        assert!(cache.get(&key(1)).is_none(), "not used for long");
        cache.insert(key(99), resource(33));
        assert!(cache.get(&key(99)).is_none(), "too large to keep");
    }

    #[test]
    fn resources_that_no_proxy_has_do_not_fill_the_cache() {
        let key = |n: u8| (XdsType::Cluster, [n; 32]);
        let (mut cache, used) = (Cache::default(), resource(1));
        cache.insert(key(0), used.clone());
        (1..=12).for_each(|n| cache.insert(key(n), resource(1)));
        assert!(cache.young.len() + cache.old.len() <= 4, "{}", cache.young.len());
        assert!(cache.get(&key(0)) == Some(used));
    }

    #[test]
    fn upgrade_renames_no_filter() {
        assert_eq!(&*fingerprint(&"a"), "d0d23a8210506bcf");
    }

    #[test]
    fn version_hash_depends_on_name_type_and_content() {
        let version = |kind, name, content: &str| version(&digest(kind, name, &content));
        let one = version(XdsType::Cluster, "a", "x");
        assert_eq!(one, version(XdsType::Cluster, "a", "x"));
        assert_eq!(one.len(), 16);
        for other in [
            version(XdsType::Listener, "a", "x"),
            version(XdsType::Cluster, "b", "x"),
            version(XdsType::Cluster, "a", "y"),
        ] {
            assert_ne!(one, other);
        }
    }
}
