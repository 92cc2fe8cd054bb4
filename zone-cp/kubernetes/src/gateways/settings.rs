//! Reads the settings of a whole Gateway from its spec, labels and annotations.

use kube::{ResourceExt, api::DynamicObject};
use ursa_model::{
    FieldViolations, Resource, ResourceKey,
    kind::mesh_gateway::{AddressSource, ClientAddress, GatewayHttpOptions, MeshGateway, PathHandling},
};
use ursa_state::StoreView;

use super::{
    inventory::{Inventory, Type},
    translate::Zone,
};
use crate::{
    gateway_api::gateway::{GatewayOptions, GatewaySpec, Infrastructure, ListenerSpec},
    inject::{MESH, chosen_mesh, platform},
    routes::ConditionFailure,
};

/// Annotation that says where the client's address comes from: `ProxyProtocol`, `XForwardedFor`, or `XForwardedFor:N` for N trusted proxies.
const CLIENT_ADDRESS: &str = "ursa.io/client-address";
/// Annotations with the fields of a MeshGateway's `http`.
const PATHS: &str = "ursa.io/paths";
const UNDERSCORES: &str = "ursa.io/keep-underscore-headers";
const UPGRADES: &str = "ursa.io/upgrades";
/// Key in a listener's `tls.options`. The value `true` enables HTTP/3.
pub(super) const HTTP3: &str = "ursa.io/http3";
const SERVICE_TYPE: &str = "ursa.io/service-type";
const SERVICE_TYPES: [&str; 3] = ["LoadBalancer", "NodePort", "ClusterIP"];

pub(super) struct Settings {
    pub(super) mesh: String,
    /// The user that the proxies run as.
    pub(super) user: i64,
    pub(super) client_address: Option<ClientAddress>,
    pub(super) http: GatewayHttpOptions,
    pub(super) service_type: &'static str,
    pub(super) infrastructure: Infrastructure,
}

fn invalid<T>(why: String) -> Result<T, ConditionFailure> {
    Err(ConditionFailure("Invalid", why))
}

impl Settings {
    /// Recovers a Gateway's last accepted settings from its stored MeshGateway. The settings for the Deployment and Service cannot be
    /// recovered, and get default values. That is harmless, because the controller never writes those objects while the Gateway is not
    /// accepted.
    pub(super) fn last_accepted(stored: &Resource) -> Self {
        let spec = stored.spec::<MeshGateway>().ok();
        Self {
            mesh: stored.key.mesh().to_owned(),
            user: platform::DEFAULT_USER,
            client_address: spec.as_ref().and_then(|spec| spec.client_address),
            http: spec.and_then(|spec| spec.http).unwrap_or_default(),
            service_type: SERVICE_TYPES[0],
            infrastructure: Infrastructure::default(),
        }
    }

    /// Reads the present settings of a Gateway.
    ///
    /// # Errors
    /// The reason why the Gateway is not accepted.
    pub(super) fn of(
        gateway: &DynamicObject,
        spec: &GatewaySpec,
        inventory: &Inventory,
        view: &StoreView,
        zone: &Zone,
    ) -> Result<Self, ConditionFailure> {
        let namespace = gateway.namespace().unwrap_or_default();
        // Reject a Gateway in the control plane's namespace. Every Pod in that namespace can get a token that lets it act as a zone egress,
        // and a Gateway's Pods must not have that right.
        if namespace == zone.place.namespace {
            return invalid(format!(
                "namespace {namespace} is the control plane's: make the Gateway in another one"
            ));
        }
        if !zone.runs_gateways_in(&namespace) {
            return invalid(format!("add namespace {namespace} to gateway.namespaces of the zone's chart"));
        }
        if let Some((_, why)) = spec.listeners.unreadable("spec.listeners").next() {
            return invalid(why);
        }
        let options = spec
            .options
            .read
            .as_ref()
            .or_else(|why| invalid(format!("spec cannot be read: {why}")))?;
        unsupported(options)?;
        if gateway.annotations().contains_key(HTTP3) {
            return invalid(format!("{HTTP3} is no annotation: move it to tls.options of a listener"));
        }
        spec.listeners
            .0
            .iter()
            .filter_map(|listener| listener.read.as_ref().ok())
            .try_for_each(check_tls_options)?;
        let of_namespace = inventory.get(Type::Namespace, "", &namespace);
        let objects = Vec::from_iter([gateway].into_iter().chain(of_namespace).map(|object| &object.metadata));
        let mesh = chosen_mesh(&objects).or_else(invalid)?;
        let Infrastructure { labels, annotations, .. } = &options.infrastructure;
        if [labels, annotations]
            .iter()
            .any(|all| all.get(MESH).is_some_and(|meant| meant != mesh))
        {
            return invalid(format!(
                "{MESH} in spec.infrastructure chooses no mesh: make it a label of the Gateway"
            ));
        }
        if !ResourceKey::mesh_itself(mesh).is_ok_and(|key| view.get(&key).is_some()) {
            return Err(ConditionFailure(
                "Pending",
                format!("there is no mesh {mesh}: make it, or change the label {MESH}"),
            ));
        }
        let annotation = |name: &str| gateway.annotations().get(name).map(|value| value.trim());
        let wanted = annotation(SERVICE_TYPE).unwrap_or(SERVICE_TYPES[0]);
        let Some(service_type) = SERVICE_TYPES.into_iter().find(|known| known.eq_ignore_ascii_case(wanted)) else {
            return invalid(format!("annotation {SERVICE_TYPE} must be one of: {}", SERVICE_TYPES.join(", ")));
        };
        let user = of_namespace.map_or(Ok(platform::DEFAULT_USER), |namespace| platform::user_in(&namespace.metadata));
        Ok(Self {
            mesh: mesh.to_owned(),
            user: user.or_else(|why| invalid(why.to_string()))?,
            client_address: annotation(CLIENT_ADDRESS).map(client_address).transpose()?,
            http: http_options(annotation)?,
            service_type,
            infrastructure: options.infrastructure.clone(),
        })
    }
}

/// Refuses fields that would have no effect.
fn unsupported(options: &GatewayOptions) -> Result<(), ConditionFailure> {
    if options.addresses.iter().any(|address| address.value.is_some()) {
        let why = "spec.addresses is not supported: ask your load balancer for the address, by spec.infrastructure.annotations";
        return Err(ConditionFailure("UnsupportedAddress", why.into()));
    }
    if options.infrastructure.parameters_ref.is_some() {
        return Err(ConditionFailure(
            "InvalidParameters",
            "spec.infrastructure.parametersRef is not supported: leave it out".into(),
        ));
    }
    if !options.tls.is_empty() {
        return invalid("spec.tls is not supported: this gateway neither requests client certificates nor presents one".into());
    }
    Ok(())
}

/// Refuses the options of Ursa that a listener cannot use. It fails the whole Gateway, which then keeps its last accepted listeners.
fn check_tls_options(listener: &ListenerSpec) -> Result<(), ConditionFailure> {
    for (key, value) in listener
        .tls
        .options
        .iter()
        .filter(|(key, _)| key.split('/').next() == Some("ursa.io"))
    {
        let why = match (key.as_str(), value.as_str()) {
            (HTTP3, "true") if listener.protocol != "HTTPS" => "needs the protocol HTTPS".to_owned(),
            (HTTP3, "true" | "false") => continue,
            (HTTP3, _) => "must be true or false".to_owned(),
            _ => format!("is unknown: Ursa has only {HTTP3}"),
        };
        return invalid(format!("{key} in tls.options of listener {} {why}", listener.name));
    }
    Ok(())
}

fn http_options<'a>(annotation: impl Fn(&str) -> Option<&'a str>) -> Result<GatewayHttpOptions, ConditionFailure> {
    let lower = |name: &str| annotation(name).map(str::to_ascii_lowercase);
    let upgrades = annotation(UPGRADES).unwrap_or_default().split(',').map(str::trim);
    let options = GatewayHttpOptions {
        paths: match lower(PATHS).as_deref() {
            None => None,
            Some("normalized") => Some(PathHandling::Normalized),
            Some("unchanged") => Some(PathHandling::Unchanged),
            Some(_) => return invalid(format!("annotation {PATHS} must be Normalized or Unchanged")),
        },
        keep_underscore_headers: match lower(UNDERSCORES).as_deref() {
            None | Some("false") => false,
            Some("true") => true,
            Some(_) => return invalid(format!("annotation {UNDERSCORES} must be true or false")),
        },
        upgrades: upgrades.filter(|name| !name.is_empty()).map(str::to_owned).collect(),
    };
    let mut found = FieldViolations::default();
    options.validate("http", &mut found);
    match found.0.first() {
        Some(violation) => invalid(format!(
            "annotation {UPGRADES} is a list with commas: each item {}",
            violation.reason
        )),
        None => Ok(options),
    }
}

fn client_address(text: &str) -> Result<ClientAddress, ConditionFailure> {
    let read = || {
        let (source, hops) = match text.split_once(':') {
            Some((source, hops)) => (source, Some(hops.trim().parse().ok()?)),
            None => (text, None),
        };
        let from = match source.to_ascii_lowercase().as_str() {
            "connection" => AddressSource::Connection,
            "proxyprotocol" => AddressSource::ProxyProtocol,
            "xforwardedfor" => AddressSource::XForwardedFor,
            _ => return None,
        };
        let (address, mut found) = (ClientAddress { from, trusted_hops: hops }, FieldViolations::default());
        address.validate("", &mut found);
        found.is_empty().then_some(address)
    };
    let why = || format!("annotation {CLIENT_ADDRESS} must be ProxyProtocol, XForwardedFor, or XForwardedFor:2 for two proxies in front");
    read().ok_or_else(|| ConditionFailure("Invalid", why()))
}
