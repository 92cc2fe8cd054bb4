//! The client side of a delta ADS stream as a state machine without I/O. It accepts every response, and keeps only names and versions.
//!
//! The client behaves like Envoy. Clusters and listeners use wildcard subscriptions. Other types are requested by the names that
//! clusters and listeners refer to. Listeners are requested once the clusters are complete. A new stream reports the versions
//! that the client already has.
//!
//! Source: <https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol>, "Incremental xDS". Connections are in [`super::sidecar`].
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use prost::DecodeError;
use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Node};

use super::references::XdsReferences;

/// Type URL of clusters.
pub const CLUSTER: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
/// Type URL of the endpoints of a cluster.
pub const ENDPOINT: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
/// Type URL of secrets: certificates and trusted CAs.
pub const SECRET: &str = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret";
/// Type URL of listeners.
pub const LISTENER: &str = "type.googleapis.com/envoy.config.listener.v3.Listener";
const FILTER: &str = "type.googleapis.com/envoy.config.core.v3.TypedExtensionConfig";
const ROUTE: &str = "type.googleapis.com/envoy.config.route.v3.RouteConfiguration";

/// All types, in the order in which an Envoy requests them.
const TYPES: [&str; 6] = [CLUSTER, ENDPOINT, SECRET, LISTENER, FILTER, ROUTE];
/// The types that are requested by name.
const NAMED: [&str; 4] = [ENDPOINT, SECRET, FILTER, ROUTE];

/// Caches the names of the endpoints, secrets and routes that each cluster or listener refers to. Many simulated proxies receive the same
/// version of a resource, and the cache lets them decode it only once.
#[derive(Debug, Default)]
pub struct XdsReferenceCache(Mutex<HashMap<(&'static str, Box<str>), CachedReferences>>);

#[derive(Debug)]
struct CachedReferences {
    version: Box<str>,
    references: Arc<XdsReferences>,
}

impl XdsReferenceCache {
    fn references(&self, kind: &'static str, name: &str, version: &str, encoded: &[u8]) -> Result<Arc<XdsReferences>, DecodeError> {
        let mut known = self.0.lock();
        let key = (kind, Box::<str>::from(name));
        if let Some(seen) = known.get(&key).filter(|seen| *seen.version == *version) {
            return Ok(seen.references.clone());
        }
        let references = Arc::new(match kind {
            CLUSTER => XdsReferences::of_cluster(encoded)?,
            _ => XdsReferences::of_listener(encoded)?,
        });
        // Only the newest version is kept: older ones are not sent any more.
        let seen = CachedReferences {
            version: version.into(),
            references: references.clone(),
        };
        known.insert(key, seen);
        Ok(references)
    }
}

/// The resources and the subscription of one type.
#[derive(Debug, Default)]
struct TypeState {
    /// Versions by resource name. `None` until the first response.
    versions: Option<BTreeMap<Box<str>, Box<str>>>,
    /// The resource names that the current xDS stream has subscribed to. `None` if the stream has not requested this resource type yet.
    asked: Option<BTreeSet<Box<str>>>,
}

/// A simulated Envoy's xDS state. The caller passes in responses and sends the requests that it returns.
#[derive(Debug)]
pub struct SimulatedEnvoy {
    known: Arc<XdsReferenceCache>,
    held: BTreeMap<&'static str, TypeState>,
    /// The endpoints, secrets and routes that each cluster and listener refers to.
    references: BTreeMap<(&'static str, Box<str>), Arc<XdsReferences>>,
    /// The clusters that the Envoy has requested on demand.
    on_demand: BTreeSet<Box<str>>,
}

impl SimulatedEnvoy {
    /// Creates an Envoy that has no configuration yet.
    #[must_use]
    pub fn new(known: Arc<XdsReferenceCache>) -> Self {
        Self {
            known,
            held: TYPES.into_iter().map(|kind| (kind, TypeState::default())).collect(),
            references: BTreeMap::new(),
            on_demand: BTreeSet::new(),
        }
    }

    /// Starts a new stream and returns its first requests, at most one for each type. Only the first request carries the node.
    pub fn connect(&mut self, node: Node) -> Vec<DeltaDiscoveryRequest> {
        let mut node = Some(node);
        let mut requests = Vec::new();
        for kind in TYPES {
            let mut wanted = self.wanted(kind);
            if kind == CLUSTER && !self.on_demand.is_empty() {
                wanted.extend(self.on_demand.iter().cloned().chain(["*".into()]));
            }
            let is_due = match kind {
                CLUSTER => true,
                LISTENER => self.has_clusters(),
                _ => !wanted.is_empty(),
            };
            let Some(held) = self.held.get_mut(kind) else { continue };
            held.asked = None;
            if !is_due && held.versions.is_none() {
                continue;
            }
            let versions = held.versions.iter().flatten();
            requests.push(DeltaDiscoveryRequest {
                node: node.take(),
                type_url: kind.to_owned(),
                resource_names_subscribe: texts(&wanted),
                initial_resource_versions: versions.map(|(name, version)| (name.to_string(), version.to_string())).collect(),
                ..DeltaDiscoveryRequest::default()
            });
            held.asked = Some(wanted);
        }
        requests
    }

    /// Processes a response, and returns the requests to send. Their order is: any subscription changes, the ACK, and then the first
    /// request for listeners if it is due.
    ///
    /// # Errors
    /// If a cluster or listener cannot be decoded.
    pub fn take(&mut self, response: &DeltaDiscoveryResponse) -> Result<Vec<DeltaDiscoveryRequest>, DecodeError> {
        let mut requests = Vec::new();
        if let Some(kind) = TYPES.into_iter().find(|kind| *kind == response.type_url)
            && self.store(kind, response)?
        {
            requests.extend(NAMED.into_iter().filter_map(|kind| self.subscribe(kind)));
        }
        requests.push(DeltaDiscoveryRequest {
            type_url: response.type_url.clone(),
            response_nonce: response.nonce.clone(),
            ..DeltaDiscoveryRequest::default()
        });
        if self.held.get(LISTENER).is_some_and(|listeners| listeners.asked.is_none()) && self.has_clusters() {
            self.held.entry(LISTENER).or_default().asked = Some(BTreeSet::new());
            requests.push(DeltaDiscoveryRequest {
                type_url: LISTENER.to_owned(),
                ..DeltaDiscoveryRequest::default()
            });
        }
        Ok(requests)
    }

    /// Whether the Envoy has every resource that it needs.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        TYPES.into_iter().all(|kind| self.has_all(kind)) && self.on_demand.iter().all(|name| self.has(CLUSTER, name))
    }

    /// Whether the Envoy has the resource of this type and name.
    #[must_use]
    pub fn has(&self, kind: &str, name: &str) -> bool {
        let versions = self.held.get(kind).and_then(|held| held.versions.as_ref());
        versions.is_some_and(|versions| versions.contains_key(name))
    }

    /// Returns the on-demand cluster request that Envoy sends for the first connection to this address.
    pub fn ask_for(&mut self, address: &str) -> DeltaDiscoveryRequest {
        let name = format!("wanted:{address}");
        self.on_demand.insert(name.as_str().into());
        DeltaDiscoveryRequest {
            type_url: CLUSTER.to_owned(),
            resource_names_subscribe: vec![name],
            ..DeltaDiscoveryRequest::default()
        }
    }

    /// Whether the Envoy has all clusters and what they refer to, so that it can request listeners.
    fn has_clusters(&self) -> bool {
        [CLUSTER, ENDPOINT, SECRET].into_iter().all(|kind| self.has_all(kind))
    }

    /// Stores the resources of a response. Returns whether the names that clusters and listeners refer to have changed.
    fn store(&mut self, kind: &'static str, response: &DeltaDiscoveryResponse) -> Result<bool, DecodeError> {
        let refers = matches!(kind, CLUSTER | LISTENER);
        let mut differs = refers && !response.removed_resources.is_empty();
        let versions = self.held.entry(kind).or_default().versions.get_or_insert_default();
        for name in &response.removed_resources {
            versions.remove(name.as_str());
            if refers {
                self.references.remove(&(kind, Box::<str>::from(name.as_str())));
            }
        }
        for resource in &response.resources {
            versions.insert(resource.name.as_str().into(), resource.version.as_str().into());
            if refers {
                let encoded = resource.resource.as_ref().map_or(&[][..], |any| &any.value);
                let references = self.known.references(kind, &resource.name, &resource.version, encoded)?;
                let before = self.references.insert((kind, resource.name.as_str().into()), references.clone());
                differs |= before != Some(references);
            }
        }
        Ok(differs)
    }

    /// Subscribes to the resources of this type that clusters and listeners refer to. Returns the request to send, or `None` if the names
    /// have not changed.
    fn subscribe(&mut self, kind: &'static str) -> Option<DeltaDiscoveryRequest> {
        let wanted = self.wanted(kind);
        let held = self.held.get_mut(kind)?;
        let asked = held.asked.take().unwrap_or_default();
        let new = texts(wanted.difference(&asked));
        let gone = texts(asked.difference(&wanted));
        if let Some(versions) = &mut held.versions {
            versions.retain(|name, _| wanted.contains(name));
        }
        held.asked = (!wanted.is_empty() || !asked.is_empty()).then_some(wanted);
        let changed = !new.is_empty() || !gone.is_empty();
        changed.then(|| DeltaDiscoveryRequest {
            type_url: kind.to_owned(),
            resource_names_subscribe: new,
            resource_names_unsubscribe: gone,
            ..DeltaDiscoveryRequest::default()
        })
    }

    /// Returns the names to request. Empty for clusters and listeners, which means all.
    fn wanted(&self, kind: &str) -> BTreeSet<Box<str>> {
        let all = self.references.values().flat_map(|references| named(references, kind));
        all.map(|name| name.as_str().into()).collect()
    }

    fn has_all(&self, kind: &str) -> bool {
        let versions = self.held.get(kind).and_then(|held| held.versions.as_ref());
        let mut wanted = self.references.values().flat_map(|references| named(references, kind));
        match versions {
            Some(versions) => wanted.all(|name| versions.contains_key(name.as_str())),
            None => NAMED.contains(&kind) && wanted.next().is_none(),
        }
    }
}

/// Returns the names in `references` that belong to the resource type `kind`.
fn named<'a>(references: &'a XdsReferences, kind: &str) -> &'a [String] {
    match kind {
        ENDPOINT => &references.endpoints,
        SECRET => &references.secrets,
        FILTER => &references.filters,
        ROUTE => &references.routes,
        _ => &[],
    }
}

fn texts(names: impl IntoIterator<Item: ToString>) -> Vec<String> {
    names.into_iter().map(|name| name.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use ursa_proto::discovery::Resource;

    use super::*;

    /// Encodes an EDS cluster with this name.
    fn cluster(name: &str) -> Vec<u8> {
        // Protobuf encoding: field 1 is the name, with its length, and field 2 is the cluster type, where 3 means EDS.
        [&[10, u8::try_from(name.len()).unwrap()], name.as_bytes(), &[16, 3]].concat()
    }

    fn response(kind: &str, resources: &[(&str, &[u8])], removed: &[&str]) -> DeltaDiscoveryResponse {
        let resource = |(name, value): &(&str, &[u8])| {
            let mut resource = Resource {
                name: (*name).to_owned(),
                version: "1".into(),
                ..Resource::default()
            };
            let content = resource.resource.get_or_insert_default();
            content.type_url = kind.into();
            content.value = value.to_vec().into();
            resource
        };
        DeltaDiscoveryResponse {
            type_url: kind.into(),
            nonce: "n".into(),
            resources: resources.iter().map(resource).collect(),
            removed_resources: removed.iter().map(ToString::to_string).collect(),
            ..DeltaDiscoveryResponse::default()
        }
    }

    fn shown(requests: &[DeltaDiscoveryRequest]) -> Vec<String> {
        let one = |r: &DeltaDiscoveryRequest| {
            let kind = r.type_url.rsplit('.').next().unwrap_or_default();
            let (more, less) = (r.resource_names_subscribe.join(","), r.resource_names_unsubscribe.join(","));
            format!("{kind} +{more} -{less} {}", r.response_nonce)
        };
        requests.iter().map(one).collect()
    }

    #[test]
    fn simulated_envoy_subscribes_in_order_and_resumes_after_reconnect() {
        let mut envoy = SimulatedEnvoy::new(Arc::default());
        let node = || Node {
            id: "default.a".into(),
            ..Node::default()
        };
        let first = envoy.connect(node());
        assert_eq!(shown(&first), ["Cluster + - "]);
        assert_eq!(first[0].node, Some(node()));
        let (a, b) = (cluster("a"), cluster("b"));
        let next = envoy.take(&response(CLUSTER, &[("a", &a), ("b", &b)], &[])).unwrap();
        assert_eq!(shown(&next), ["ClusterLoadAssignment +a,b - ", "Cluster + - n"]);
        let next = envoy.take(&response(ENDPOINT, &[("a", b"")], &[])).unwrap();
        assert_eq!(shown(&next), ["ClusterLoadAssignment + - n"]);
        let next = envoy.take(&response(ENDPOINT, &[("b", b"")], &[])).unwrap();
        assert_eq!(shown(&next), ["ClusterLoadAssignment + - n", "Listener + - "]);
        assert!(!envoy.is_complete());
        let next = envoy.take(&response(LISTENER, &[], &[])).unwrap();
        assert_eq!(shown(&next), ["Listener + - n"]);
        assert!(envoy.is_complete());

        let next = envoy.take(&response(CLUSTER, &[], &["b"])).unwrap();
        assert_eq!(shown(&next), ["ClusterLoadAssignment + -b ", "Cluster + - n"]);
        let again = envoy.connect(node());
        assert_eq!(shown(&again), ["Cluster + - ", "ClusterLoadAssignment +a - ", "Listener + - "]);
        let held: Vec<Vec<String>> = again
            .iter()
            .map(|r| r.initial_resource_versions.keys().cloned().collect())
            .collect();
        assert_eq!(held, [vec!["a".to_owned()], vec!["a".to_owned()], vec![]]);
        assert!(again[1].node.is_none() && again[1].encoded_len() > 0);
    }

    #[test]
    fn undecodable_cluster_is_an_error() {
        let mut envoy = SimulatedEnvoy::new(Arc::default());
        envoy.connect(Node::default());
        assert!(envoy.take(&response(CLUSTER, &[("a", b"\xff")], &[])).is_err());
    }
}
