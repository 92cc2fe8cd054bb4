//! Parses the response to the bootstrap request. It contains Envoy's YAML configuration. This module also extracts the values that this
//! program needs from that YAML, such as the address of the admin interface.
//!
//! The YAML is passed to Envoy unchanged. It contains the dataplane token, so its type does not implement `Debug`, and it is written only
//! to a file with mode 0600.
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::Value;

use crate::admin::AdminAddress;

/// Envoy's bootstrap configuration, and the values that this program needs from the bootstrap response.
#[derive(Clone)]
pub struct FetchedBootstrap {
    /// The configuration, as the control plane wrote it.
    pub yaml: String,
    /// The address of Envoy's admin interface in this configuration.
    pub admin: AdminAddress,
    /// `networking.address` of the Dataplane, if the control plane sent it.
    pub address: Option<String>,
    /// Host and port of each control plane that Envoy connects to: all nodes that share the zone.
    pub control_planes: Vec<(String, u16)>,
    /// One warning for each requested feature that will not work, with advice. Kuma's control plane sends no warnings.
    pub warnings: Vec<String>,
    /// Whether the proxy is the sidecar of one application, not a gateway, ingress or egress. Kuma's control plane does not report this.
    pub is_sidecar: bool,
    /// Whether the control plane lets the proxy have two processes during a hot restart.
    pub knows_hot_restarts: bool,
}

/// Why a 200 response of the control plane is not a valid bootstrap.
#[derive(Debug, thiserror::Error)]
pub enum InvalidBootstrap {
    /// The body is not JSON of the expected shape.
    #[error("it is not the JSON of a bootstrap answer")]
    Json,
    /// `bootstrap` is not base64, or not UTF-8.
    #[error("its Envoy configuration is not base64 of text")]
    Encoding,
    /// The Envoy configuration is not valid YAML.
    #[error("its Envoy configuration is not valid YAML")]
    Yaml,
    /// The configuration has no admin interface, which is needed to check readiness and to drain.
    #[error("its Envoy configuration names no admin interface on a unix socket or IP address")]
    NoAdmin,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Answer {
    bootstrap: String,
    #[serde(default)]
    kuma_sidecar_configuration: SidecarConfiguration,
    #[serde(default)]
    warnings: Vec<String>,
    #[serde(default)]
    is_sidecar: bool,
    #[serde(default)]
    knows_hot_restarts: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SidecarConfiguration {
    networking: Networking,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Networking {
    address: String,
}

/// Name of the Envoy cluster whose endpoints are the control planes.
const CONTROL_PLANES: &str = "system_ads";

/// The few fields of Envoy's bootstrap that this program reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EnvoyBootstrap {
    admin: EnvoyAdmin,
    static_resources: Value,
}

impl EnvoyBootstrap {
    /// Returns the control plane addresses, which are the endpoints of the `system_ads` cluster in Envoy's bootstrap. Kuma's control plane
    /// lists only its own address there.
    fn control_planes(&self) -> Vec<(String, u16)> {
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let clusters = list(&self.static_resources["clusters"]).into_iter();
        clusters
            .filter(|cluster| cluster["name"] == CONTROL_PLANES)
            .flat_map(|cluster| list(&cluster["load_assignment"]["endpoints"]))
            .flat_map(|locality| list(&locality["lb_endpoints"]))
            .filter_map(|endpoint| {
                let at = &endpoint["endpoint"]["address"]["socket_address"];
                Some((at["address"].as_str()?.to_owned(), at["port_value"].as_u64()?.try_into().ok()?))
            })
            .collect()
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EnvoyAdmin {
    address: EnvoyAddress,
}

/// An address in Envoy's bootstrap. Like Envoy, it accepts both the protobuf and the JSON spelling of field names.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EnvoyAddress {
    pipe: Option<EnvoyPipe>,
    #[serde(alias = "socketAddress")]
    socket_address: Option<EnvoySocketAddress>,
}

#[derive(Deserialize)]
struct EnvoyPipe {
    path: PathBuf,
}

#[derive(Deserialize)]
struct EnvoySocketAddress {
    address: IpAddr,
    #[serde(alias = "portValue")]
    port_value: u16,
}

impl FetchedBootstrap {
    /// Parses the body of a 200 response.
    ///
    /// # Errors
    /// The body is not a valid bootstrap response.
    pub fn from_response(body: &[u8]) -> Result<Self, InvalidBootstrap> {
        let answer: Answer = serde_json::from_slice(body).map_err(|_| InvalidBootstrap::Json)?;
        let yaml = STANDARD.decode(answer.bootstrap.trim()).map_err(|_| InvalidBootstrap::Encoding)?;
        let yaml = String::from_utf8(yaml).map_err(|_| InvalidBootstrap::Encoding)?;
        let address = answer.kuma_sidecar_configuration.networking.address;
        let bootstrap = Self::from_yaml(yaml, Some(address).filter(|address| !address.is_empty()))?;
        Ok(Self {
            warnings: answer.warnings,
            is_sidecar: answer.is_sidecar,
            knows_hot_restarts: answer.knows_hot_restarts,
            ..bootstrap
        })
    }

    /// Parses an Envoy configuration.
    ///
    /// # Errors
    /// It is not valid YAML, or has no admin interface.
    pub fn from_yaml(yaml: String, address: Option<String>) -> Result<Self, InvalidBootstrap> {
        // Disable source snippets in parse errors, because a snippet could contain the token.
        let options = serde_saphyr::options! { with_snippet: false, coerce_quoted_scalars: true };
        let parsed: EnvoyBootstrap = serde_saphyr::from_str_with_options(&yaml, options).map_err(|_| InvalidBootstrap::Yaml)?;
        let control_planes = parsed.control_planes();
        let EnvoyAddress { pipe, socket_address } = parsed.admin.address;
        let admin = match (pipe, socket_address) {
            (Some(pipe), _) => AdminAddress::Unix(pipe.path),
            (None, Some(socket)) => AdminAddress::Tcp(SocketAddr::new(socket.address, socket.port_value)),
            (None, None) => return Err(InvalidBootstrap::NoAdmin),
        };
        Ok(Self {
            control_planes,
            yaml,
            admin,
            address,
            warnings: Vec::new(),
            is_sidecar: false,
            knows_hot_restarts: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(yaml: &str) -> Vec<u8> {
        let bootstrap = STANDARD.encode(yaml);
        serde_json::to_vec(&serde_json::json!({
            "bootstrap": bootstrap,
            "kumaSidecarConfiguration": {"networking": {"address": "127.0.1.10"}, "metrics": {"aggregate": []}},
            "warnings": ["a field has no effect"],
        }))
        .unwrap()
    }

    const YAML: &str = "node: {id: default.web}\nadmin: {address: {pipe: {path: /run/w/a.sock, mode: 0600}}}\nlayered_runtime: {}\n";

    #[test]
    fn admin_address_is_read_from_the_bootstrap() {
        let bootstrap = FetchedBootstrap::from_response(&answer(YAML)).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(bootstrap.admin, AdminAddress::Unix("/run/w/a.sock".into()));
        assert_eq!(bootstrap.yaml, YAML, "byte for byte");
        assert_eq!(bootstrap.address.as_deref(), Some("127.0.1.10"));
        assert_eq!(bootstrap.warnings, ["a field has no effect"]);
        let tcp = "admin:\n  address:\n    socketAddress: {address: 127.0.0.1, portValue: 9901}\n";
        let bootstrap = FetchedBootstrap::from_response(&answer(tcp)).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(bootstrap.admin, AdminAddress::Tcp("127.0.0.1:9901".parse().unwrap()));
    }

    #[test]
    fn malformed_bootstrap_response_is_rejected_with_a_reason() {
        let problem = |body: &[u8]| {
            FetchedBootstrap::from_response(body)
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default()
        };
        assert!(problem(b"<html>").contains("JSON"));
        assert!(problem(br#"{"bootstrap": "%%"}"#).contains("base64"));
        assert!(problem(&answer("node: {id: x}")).contains("no admin interface"));
        assert!(problem(&answer("admin: [")).contains("YAML"));
        assert!(problem(&answer("admin: {address: {pipe: {path: \"secret-token\"")).contains("YAML"));
        assert!(!problem(&answer("admin: {address: {pipe: {path: \"secret-token\"")).contains("secret"));
    }
}
