//! MeshMultiZoneService: combines the MeshServices of several zones under one name. A proxy prefers the service in its own zone. The
//! resource can be created only at the global control plane. Source: Kuma, `pkg/core/resources/apis/meshmultizoneservice`.

use serde::{Deserialize, Serialize};

use super::{
    ResourceSpec,
    common::{validate_len, validate_port},
    mesh_service::{LabelSelector, MAX_PORTS, MeshServicePort, PROTOCOLS},
};
use crate::validate::{FieldViolations, one_of};

/// Combines the MeshServices of several zones under one name. Callers prefer their own zone, and fail over to the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshMultiZoneService {
    /// Selects the services that get the calls.
    pub selector: MultiZoneSelector,
    /// The ports of this service. Each one leads to the port with the same number in the selected MeshServices.
    pub ports: Vec<MultiZonePort>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MultiZoneSelector {
    /// Selects MeshServices of all zones by their labels.
    pub mesh_service: LabelSelector,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MultiZonePort {
    /// The name of the port. Policies select it as `sectionName`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The port that applications call.
    pub port: u32,
    /// The port's protocol, such as `http`, `http2`, `grpc` or `tcp`. Default: `tcp`.
    #[serde(default = "tcp")]
    pub app_protocol: String,
}

fn tcp() -> String {
    "tcp".into()
}

impl From<&MultiZonePort> for MeshServicePort {
    fn from(port: &MultiZonePort) -> Self {
        Self {
            name: port.name.clone().unwrap_or_default(),
            port: port.port,
            target_port: None,
            app_protocol: port.app_protocol.clone(),
        }
    }
}

impl ResourceSpec for MeshMultiZoneService {
    fn validate(&self, out: &mut FieldViolations) {
        if self.selector.mesh_service.match_labels.is_empty() {
            out.add("selector.meshService.matchLabels", "cannot be empty");
        }
        if self.ports.is_empty() {
            out.add("ports", "cannot be empty");
        }
        validate_len("ports", &self.ports, MAX_PORTS, out);
        for (i, port) in self.ports.iter().enumerate() {
            if port.name.as_ref().is_some_and(String::is_empty) {
                out.add(format!("ports[{i}].name"), "must not be empty");
            }
            validate_port(&format!("ports[{i}].port"), port.port, out);
            if !PROTOCOLS.contains(&port.app_protocol.as_str()) {
                out.add(format!("ports[{i}].appProtocol"), one_of(PROTOCOLS));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshMultiZoneService.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    #[test]
    fn port_without_protocol_is_tcp() {
        let of = |port: Value| json!({"selector": {"meshService": {"matchLabels": {"a": "b"}}}, "ports": [port]});
        assert_eq!(canonical(of(json!({"port": 1}))), Ok(of(json!({"port": 1, "appProtocol": "tcp"}))));
        let whole = of(json!({"name": "http", "port": 80, "appProtocol": "http"}));
        assert_eq!(canonical(whole.clone()), Ok(whole));
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let selector = json!({"meshService": {"matchLabels": {"a": "b"}}});
        for (spec, want) in [
            (json!({"selector": selector, "ports": []}), "ports"),
            (
                json!({"selector": {"meshService": {}}, "ports": [{"port": 1}]}),
                "selector.meshService.matchLabels",
            ),
            (json!({"selector": selector, "ports": [{"port": 0}]}), "ports[0].port"),
            (json!({"selector": selector, "ports": [{"port": 1, "name": ""}]}), "ports[0].name"),
            (
                json!({"selector": selector, "ports": [{"port": 1, "appProtocol": "smtp"}]}),
                "ports[0].appProtocol",
            ),
        ] {
            assert_eq!(canonical(spec.clone()).unwrap_err(), [want], "{spec}");
        }
    }
}
