//! The listeners of a Gateway: which can be used, with which certificates, and which routes they take.
//! Source: Gateway API, `Listener` and `ListenerConditionType` in `apis/v1/gateway_types.go`.

use kube::{
    ResourceExt,
    api::DynamicObject,
    core::{Selector, SelectorExt},
};
use serde_json::Value;
use ursa_model::{
    Kind,
    hash::hashed,
    kind::{
        common::{DataSourceKind, SecretRef, SecureDataSource},
        mesh_gateway::{self, GatewayProtocol, GatewayTls, ListenerConflict},
    },
};

use super::{
    inventory::{Inventory, Type},
    settings::HTTP3,
    translate::Context,
};
use crate::{
    gateway_api::{
        GATEWAY_API, List, Reference,
        gateway::{ListenerSpec, Namespaces},
    },
    inject::READINESS,
    routes::{ConditionFailure, Referrer},
};

pub(super) struct Listener {
    /// The listener in the form of the MeshGateway.
    pub(super) model: mesh_gateway::GatewayListener,
    /// The kinds of route that the listener accepts.
    pub(super) kinds: Vec<Type>,
    namespaces: Namespaces,
    pub(super) accepted: Result<(), ConditionFailure>,
    pub(super) conflict: Option<ConditionFailure>,
    pub(super) resolved: Result<(), ConditionFailure>,
    /// Whether the listener needs a certificate and has none.
    lacks_certificate: bool,
    /// The mesh Secrets that the listener uses, each as a name and a spec.
    pub(super) secrets: Vec<(String, Value)>,
    pub(super) attached_routes: usize,
}

/// Validates the listeners of a Gateway. `specs` is either its current `spec.listeners` or the last accepted version of that list.
pub(super) fn of(gateway: &DynamicObject, specs: &List<ListenerSpec>, context: &Context<'_>) -> Vec<Listener> {
    let specs = specs.readable().cloned();
    let mut all: Vec<Listener> = specs.map(|spec| Listener::new(spec, gateway, context)).collect();
    let usable = all.iter().filter(|listener| listener.accepted.is_ok());
    let usable: Vec<mesh_gateway::GatewayListener> = usable.map(|listener| listener.model.clone()).collect();
    for listener in all.iter_mut().filter(|listener| listener.accepted.is_ok()) {
        let mut others = usable.iter().filter(|other| other.name != listener.model.name);
        listener.conflict = others.find_map(|other| {
            Some(match listener.model.conflict(other)? {
                ListenerConflict::Protocol => ConditionFailure(
                    "ProtocolConflict",
                    format!("listener {} has the same port: HTTP and TLS need different ports", other.name),
                ),
                ListenerConflict::Hostname => ConditionFailure(
                    "HostnameConflict",
                    format!("listener {} has the same port and host name", other.name),
                ),
            })
        });
        listener.accepted = listener.conflict.clone().map_or(Ok(()), Err);
    }
    all
}

impl Listener {
    fn new(spec: ListenerSpec, gateway: &DynamicObject, context: &Context<'_>) -> Self {
        let (protocol, possible): (_, &[Type]) = match spec.protocol.as_str() {
            "HTTP" => (Some(GatewayProtocol::Http), &[Type::HttpRoute, Type::GrpcRoute]),
            "HTTPS" => (Some(GatewayProtocol::Https), &[Type::HttpRoute, Type::GrpcRoute]),
            "TLS" => (Some(GatewayProtocol::Tls), &[Type::TlsRoute]),
            _ => (None, &[]),
        };
        let wanted = &spec.allowed_routes.kinds;
        let means = |named: &Reference, kind: &Type| {
            named.group.as_deref().unwrap_or(GATEWAY_API) == GATEWAY_API && named.kind.as_deref() == Some(kind.kind())
        };
        let kinds = possible
            .iter()
            .filter(|kind| wanted.is_empty() || wanted.iter().any(|named| means(named, kind)));
        let unknown = wanted.iter().find(|named| !possible.iter().any(|kind| means(named, kind)));
        let unknown = unknown.map(|named| format!("protocol {} takes no {}", spec.protocol, named.kind.as_deref().unwrap_or_default()));
        let is_too_old = protocol == Some(GatewayProtocol::Tls) && context.inventory.lacks(Type::TlsRoute);
        let unknown =
            unknown.or_else(|| is_too_old.then(|| "the cluster serves no TLSRoute v1: install the Gateway API 1.5 or newer".to_owned()));
        let mut listener = Self {
            kinds: kinds.copied().collect(),
            accepted: match protocol {
                None => Err(ConditionFailure(
                    "UnsupportedProtocol",
                    format!("protocol {} is not supported: use HTTP, HTTPS or TLS", spec.protocol),
                )),
                Some(_) if spec.port == u32::from(READINESS) => {
                    Err(ConditionFailure("PortUnavailable", format!("port {READINESS} is the proxy's own")))
                }
                Some(_) => Ok(()),
            },
            conflict: None,
            resolved: unknown.map_or(Ok(()), |why| Err(ConditionFailure("InvalidRouteKinds", why))),
            lacks_certificate: false,
            secrets: Vec::new(),
            attached_routes: 0,
            namespaces: spec.allowed_routes.namespaces,
            model: mesh_gateway::GatewayListener {
                name: spec.name,
                port: spec.port,
                protocol: protocol.unwrap_or(GatewayProtocol::Http),
                hostname: spec.hostname,
                tls: None,
                http3: protocol == Some(GatewayProtocol::Https) && spec.tls.options.get(HTTP3).is_some_and(|value| value == "true"),
            },
        };
        if protocol == Some(GatewayProtocol::Https) || (protocol == Some(GatewayProtocol::Tls) && spec.tls.mode != "Passthrough") {
            listener.terminate_tls(&spec.tls.certificate_refs, gateway, context);
        }
        listener
    }

    fn terminate_tls(&mut self, references: &[Reference], gateway: &DynamicObject, context: &Context<'_>) {
        let mut problem = references
            .is_empty()
            .then(|| ConditionFailure("InvalidCertificateRef", "tls.certificateRefs must name a Secret".into()));
        for named in references {
            match certificate(named, gateway, context) {
                Ok((secret, refused)) => {
                    self.secrets.push(secret);
                    problem = problem.or(refused);
                }
                Err(why) => drop(problem.get_or_insert(why)),
            }
        }
        self.resolved = problem.map_or_else(|| self.resolved.clone(), Err);
        self.lacks_certificate = self.secrets.is_empty();
        let source = |(name, _): &(String, Value)| SecureDataSource {
            kind: DataSourceKind::Secret,
            secret_ref: Some(SecretRef {
                kind: "Secret".into(),
                name: name.clone(),
            }),
            file: None,
            env_var: None,
            insecure_inline: None,
        };
        self.model.tls = Some(GatewayTls {
            certificates: self.secrets.iter().map(source).collect(),
        });
    }

    /// Returns `Ok` if the listener can be used, and so is included in the generated MeshGateway. Otherwise returns the reason.
    pub(super) fn usable(&self) -> Result<(), ConditionFailure> {
        let needed = [&self.accepted].into_iter().chain(self.lacks_certificate.then_some(&self.resolved));
        let problem = needed.filter_map(|result| result.as_ref().err()).next();
        problem.map_or(Ok(()), |ConditionFailure(_, why)| Err(ConditionFailure("Invalid", why.clone())))
    }

    /// Whether the listener accepts a route of this kind and namespace. `own` is the Gateway's namespace.
    pub(super) fn allows(&self, kind: Type, namespace: &str, own: &str, inventory: &Inventory) -> bool {
        let is_selected = || {
            let selector = Selector::try_from(self.namespaces.selector.clone()?).ok()?;
            Some(selector.matches(inventory.get(Type::Namespace, "", namespace)?.labels()))
        };
        self.kinds.contains(&kind)
            && match self.namespaces.from.as_str() {
                "All" => true,
                "Selector" => is_selected().unwrap_or(false),
                "" | "Same" => namespace == own,
                _ => false,
            }
    }
}

/// Resolves a certificate reference. Returns the name and spec of the Secret's copy in the mesh, which belongs to this Gateway. If the Secret has
/// become invalid, returns the last valid copy and the reason.
fn certificate(
    named: &Reference,
    gateway: &DynamicObject,
    context: &Context<'_>,
) -> Result<((String, Value), Option<ConditionFailure>), ConditionFailure> {
    let invalid = |why: String| ConditionFailure("InvalidCertificateRef", why);
    let (own, name) = (gateway.namespace().unwrap_or_default(), &named.name);
    let referrer = Referrer {
        kind: Type::Gateway.kind(),
        namespace: &own,
        grants: &context.grants,
    };
    let namespace = referrer.may_refer(named, "Secret")?;
    if !named.group.as_deref().unwrap_or_default().is_empty() || named.kind.as_deref().is_some_and(|kind| kind != "Secret") {
        return Err(invalid(format!("{namespace}/{name} must be a Secret")));
    }
    let place = format!("/{own}/{}/{namespace}/{name}", gateway.name_any());
    let copy = hashed("", "gateway-certificate", &[&place]);
    let last_copy = || {
        let stored = context.view.list(Kind::Secret).find(|stored| stored.name() == copy)?;
        Some((copy.clone(), stored.spec.to_value()))
    };
    let Some(secret) = context.inventory.get(Type::Secret, namespace, name) else {
        // If the Gateway's namespace was removed from the Helm chart's list of gateway namespaces, the control plane can no longer read the
        // Secret. The Secret was not deleted, so keep using the copy that is stored in the mesh.
        if namespace == own
            && !context.zone.runs_gateways_in(namespace)
            && let Some(last) = last_copy()
        {
            return Ok((last, None));
        }
        let why = format!(
            "there is no Secret {namespace}/{name} with tls.crt, or its namespace is not in gateway.namespaces of the zone's chart"
        );
        return Err(invalid(why));
    };
    if let Some(why) = secret.data["problem"].as_str() {
        let why = format!("Secret {namespace}/{name}: {why}");
        return match last_copy() {
            Some(last) => Ok((last, Some(invalid(format!("{why}; the listener keeps its earlier certificate"))))),
            None => Err(invalid(why)),
        };
    }
    Ok(((copy, secret.data.clone()), None))
}
