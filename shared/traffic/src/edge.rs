//! Edges of the call graph: a calling workload and the service that it calls.
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::outcome::PASSTHROUGH;
use crate::report::OTHERS;

/// The resource type of the callee that [`CalledServicePort::passthrough`] returns.
const PASSTHROUGH_KIND: &str = "MeshPassthrough";

/// The workload name that stands for all callers without a sidecar.
pub const OUTSIDE: &str = "outside";

/// Whether `text` is `name` or `name.namespace`.
pub fn names(text: &str, name: &str, namespace: &str) -> bool {
    let rest = text.strip_prefix(name);
    rest.is_some_and(|rest| rest.is_empty() || (!namespace.is_empty() && rest.strip_prefix('.') == Some(namespace)))
}

/// Splits `[ZONE/]NAME[:PORT]` into the zone, the name and the port. An absent part is empty.
pub fn split_name(text: &str) -> [&str; 3] {
    let (zone, rest) = text.split_once('/').unwrap_or(("", text));
    let (name, port) = rest.rsplit_once(':').unwrap_or((rest, ""));
    [zone, name, port]
}

/// Whether `text` is `[ZONE/]NAME[.NAMESPACE][:PORT]` with these parts. The name of an outside host has a port of its own.
fn has_parts(text: &str, [zone, name, namespace, port]: [&str; 4]) -> bool {
    let [wanted_zone, wanted, wanted_port] = split_name(text);
    text == name || (names(wanted, name, namespace) && ["", zone].contains(&wanted_zone) && ["", port].contains(&wanted_port))
}

/// Calls of one workload in one zone to one port of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Edge")]
pub struct TrafficEdge {
    pub mesh: String,
    pub from: CallingWorkload,
    pub to: CalledServicePort,
}

/// The workload that calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Caller")]
pub struct CallingWorkload {
    pub zone: String,
    /// The Kubernetes namespace. Workloads in different namespaces may have the same name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// The Deployment or other controller of a Pod. On a machine, the value of the label `kuma.io/workload`.
    pub workload: String,
}

impl CallingWorkload {
    /// The placeholder for all callers without a sidecar that call the services of this zone.
    pub fn outside(zone: &str) -> Self {
        Self {
            zone: zone.to_owned(),
            namespace: String::new(),
            workload: OUTSIDE.to_owned(),
        }
    }

    /// Whether `text` names this workload, or its ServiceAccount `account`, as `[ZONE/]NAME[.NAMESPACE]`.
    pub fn is_named(&self, text: &str, account: &str) -> bool {
        let has_name = |name| has_parts(text, [&self.zone, name, &self.namespace, ""]);
        has_name(&self.workload) || has_name(account)
    }

    /// Whether this is [`CallingWorkload::outside`].
    pub fn is_outside(&self) -> bool {
        self.workload == OUTSIDE && self.namespace.is_empty()
    }
}

/// Formats as `shop.prod`, without the zone.
impl fmt::Display for CallingWorkload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.workload)?;
        if !self.namespace.is_empty() {
            write!(f, ".{}", self.namespace)?;
        }
        Ok(())
    }
}

impl TrafficEdge {
    /// Returns all names of the edge, in an order that is part of stored data.
    pub(crate) fn names(&self) -> [&str; 9] {
        let Self { mesh, from, to } = self;
        [
            mesh,
            &from.zone,
            &from.namespace,
            &from.workload,
            &to.kind,
            &to.zone,
            &to.namespace,
            &to.name,
            &to.port,
        ]
        .map(String::as_str)
    }

    /// Builds an edge from the result of [`Self::names`].
    pub(crate) fn from_names([mesh, from_zone, from_namespace, workload, kind, zone, namespace, name, port]: [String; 9]) -> Self {
        let from = CallingWorkload {
            zone: from_zone,
            namespace: from_namespace,
            workload,
        };
        let to = CalledServicePort {
            kind,
            zone,
            namespace,
            name,
            port,
        };
        Self { mesh, from, to }
    }

    /// Returns the overflow edge that receives this edge's calls when there are too many edges.
    #[must_use]
    pub fn into_others(self) -> Self {
        Self {
            mesh: self.mesh,
            from: CallingWorkload {
                zone: self.from.zone,
                namespace: String::new(),
                workload: OTHERS.to_owned(),
            },
            to: CalledServicePort::others(),
        }
    }
}

impl CalledServicePort {
    /// Returns the placeholder service under which calls are summed when there are too many edges.
    pub fn others() -> Self {
        Self {
            name: OTHERS.to_owned(),
            ..Self::default()
        }
    }

    /// The placeholder for all addresses outside of the mesh that do not belong to a MeshExternalService.
    pub fn passthrough() -> Self {
        Self {
            kind: PASSTHROUGH_KIND.to_owned(),
            name: PASSTHROUGH.to_owned(),
            ..Self::default()
        }
    }

    /// One host outside of the mesh, such as `api.example.com:443`. Only alarms name such a callee.
    pub fn host(name: String) -> Self {
        Self {
            name,
            ..Self::passthrough()
        }
    }

    /// Whether `text` names this port, as `[ZONE/]NAME[.NAMESPACE][:PORT]`.
    pub fn is_named(&self, text: &str) -> bool {
        has_parts(text, [&self.zone, &self.name, &self.namespace, &self.port])
    }

    /// Whether this is a [`CalledServicePort::host`].
    pub fn is_host(&self) -> bool {
        self.is_passthrough() && self.name != PASSTHROUGH
    }

    /// Whether this is [`CalledServicePort::passthrough`], or one of its hosts.
    pub fn is_passthrough(&self) -> bool {
        self.kind == PASSTHROUGH_KIND
    }

    /// Returns the service that this port belongs to.
    #[must_use]
    pub fn without_port(&self) -> Self {
        Self {
            port: String::new(),
            ..self.clone()
        }
    }
}

/// The service that is called.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Callee")]
pub struct CalledServicePort {
    /// Type of the resource: `MeshService`, `MeshMultiZoneService`, `MeshExternalService`, or `MeshPassthrough` for other addresses.
    #[serde(rename = "type")]
    pub kind: String,
    /// The zone of the resource. Empty if it belongs to no zone.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    pub name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub port: String,
}

/// Formats as `payments:http in west`.
impl fmt::Display for CalledServicePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            zone,
            namespace,
            name,
            port,
            ..
        } = self;
        f.write_str(name)?;
        if !namespace.is_empty() {
            write!(f, ".{namespace}")?;
        }
        if !port.is_empty() {
            write!(f, ":{port}")?;
        }
        if !zone.is_empty() {
            write!(f, " in {zone}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callee_is_displayed_with_namespace_port_and_zone() {
        let mut callee = CalledServicePort {
            name: "payments".to_owned(),
            ..CalledServicePort::default()
        };
        assert_eq!(callee.to_string(), "payments");
        callee.namespace = "shop".to_owned();
        callee.port = "http".to_owned();
        callee.zone = "west".to_owned();
        assert_eq!(callee.to_string(), "payments.shop:http in west");
    }
}
