//! MeshPassthrough: which addresses outside the mesh an application may connect to, when it uses transparent proxying. Source: Kuma,
//! `pkg/plugins/policies/meshpassthrough`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};

use super::{
    ResourceSpec,
    common::{TargetKind, TargetRef, validate_len, validate_target_ref},
};
use crate::validate::FieldViolations;

/// Maximum items of `appendMatch`. Each is a cluster in every selected proxy.
const MAX_MATCHES: usize = 1024;

/// Limits the addresses outside the mesh that applications with transparent proxying may call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshPassthrough {
    /// The proxies that the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The settings of the selected proxies.
    #[serde(default)]
    pub default: PassthroughConf,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PassthroughConf {
    /// Which connections are allowed. Absent means `Matched`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passthrough_mode: Option<PassthroughMode>,
    /// The allowed destinations in the mode `Matched`. The lists of several policies are concatenated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub append_match: Option<Vec<PassthroughMatch>>,
}

impl PassthroughConf {
    pub fn mode(&self) -> PassthroughMode {
        self.passthrough_mode.unwrap_or_default()
    }
}

/// Which connections to addresses outside the mesh are allowed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PassthroughMode {
    All,
    #[default]
    Matched,
    None,
}

/// A destination outside of the mesh.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PassthroughMatch {
    /// The type of `value`. A `Domain` is compared with the SNI, or with the host of a request.
    #[serde(rename = "type")]
    pub kind: PassthroughMatchType,
    /// The destination: an IP address, a network in CIDR notation, or a DNS name. A DNS name may begin with `*.`.
    pub value: String,
    /// The destination port. Absent means every port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u32>,
    /// The protocol of the connections. Default: `tcp`, which allows any traffic.
    #[serde(default)]
    pub protocol: PassthroughProtocol,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PassthroughMatchType {
    Domain,
    IP,
    CIDR,
}

/// The protocol of a destination.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PassthroughProtocol {
    #[default]
    Tcp,
    Tls,
    Grpc,
    Http,
    Http2,
    Mysql,
}

impl PassthroughProtocol {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::Grpc => "grpc",
            Self::Http => "http",
            Self::Http2 => "http2",
            Self::Mysql => "mysql",
        }
    }

    /// Whether the protocol is based on HTTP, so that names are matched against the request's host.
    pub fn is_http(self) -> bool {
        matches!(self, Self::Grpc | Self::Http | Self::Http2)
    }
}

/// Parses a network such as `10.0.0.0/8` into address and prefix length.
pub fn parse_network(text: &str) -> Option<(IpAddr, u32)> {
    let (ip, bits) = text.split_once('/')?;
    let ip: IpAddr = ip.parse().ok()?;
    // Require plain digits: `parse` also accepts forms such as `+8`.
    let bits = bits.parse().ok().filter(|_| bits.bytes().all(|b| b.is_ascii_digit()))?;
    let most = if ip.is_ipv4() { 32 } else { 128 };
    (bits <= most).then_some((ip, bits))
}

/// Whether `text` is a valid DNS name. Unlike a resource name, it may contain capital letters and underscores.
fn is_dns_name(text: &str) -> bool {
    let is_label = |label: &str| {
        let is_good = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        (1..=63).contains(&label.len()) && label.bytes().all(is_good) && !label.starts_with('-')
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    name.len() <= 253 && name.split('.').all(is_label) && text.parse::<IpAddr>().is_err()
}

impl PassthroughMatch {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let protocol = self.protocol.as_str();
        if self.protocol == PassthroughProtocol::Mysql && self.port.is_none() {
            out.add(format!("{at}.port"), "port must be defined for Mysql protocol");
        }
        if self.port.is_some_and(|port| port == 0 || port > 65_535) {
            out.add(format!("{at}.port"), "port must be a valid (1-65535)");
        }
        match self.kind {
            PassthroughMatchType::CIDR if parse_network(&self.value).is_none() => {
                out.add(format!("{at}.value"), "provided CIDR has incorrect value");
            }
            PassthroughMatchType::IP if self.value.parse::<IpAddr>().is_err() => {
                out.add(format!("{at}.value"), "provided IP has incorrect value");
            }
            PassthroughMatchType::CIDR | PassthroughMatchType::IP => {}
            PassthroughMatchType::Domain => {
                if matches!(self.protocol, PassthroughProtocol::Tcp | PassthroughProtocol::Mysql) {
                    out.add(
                        format!("{at}.protocol"),
                        format!("protocol {protocol} is not supported for a domain"),
                    );
                }
                if self.port.is_none() && self.value.starts_with('*') && self.protocol.is_http() {
                    out.add(
                        format!("{at}.port"),
                        "wildcard domains doesn't work for all ports and layer 7 protocol",
                    );
                }
                let name = self.value.strip_prefix("*.").unwrap_or(&self.value);
                if self.value != "*" && name.starts_with('*') {
                    let reason = "provided DNS has incorrect value, partial wildcard is currently not supported";
                    out.add(format!("{at}.value"), reason);
                } else if self.value != "*" && !is_dns_name(name) {
                    out.add(format!("{at}.value"), "provided DNS has incorrect value");
                }
            }
        }
    }
}

impl ResourceSpec for MeshPassthrough {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref("targetRef", target, &[TargetKind::Mesh, TargetKind::Dataplane], false, out);
        }
        let matches = self.default.append_match.as_deref().unwrap_or_default();
        validate_len("default.appendMatch", matches, MAX_MATCHES, out);
        let mut protocols: BTreeMap<u32, PassthroughProtocol> = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for (i, one) in matches.iter().enumerate() {
            let at = format!("default.appendMatch[{i}]");
            one.validate(&at, out);
            let Some(port) = one.port else { continue };
            let others = protocols.get(&port).is_some_and(|known| *known != one.protocol);
            if others && one.protocol.is_http() {
                let reason =
                    "using the same port in multiple matches requires the same protocol for the following protocols: [grpc http http2]";
                out.add(format!("{at}.port"), reason);
            } else {
                protocols.insert(port, one.protocol);
            }
            if !seen.insert((port, one.protocol, &one.value)) {
                out.add(
                    format!("{at}.value"),
                    format!("value {} is already defined for this port and protocol", one.value),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshPassthrough.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    fn matched(matches: Value) -> Value {
        json!({"default": {"passthroughMode": "Matched", "appendMatch": matches}})
    }

    #[test]
    fn every_field_round_trips_and_protocol_defaults_to_tcp() {
        let spec = matched(json!([
            {"type": "Domain", "value": "*.example.com", "port": 443, "protocol": "tls"},
            {"type": "Domain", "value": "*", "port": 80, "protocol": "http"},
            {"type": "Domain", "value": "api.example.com", "protocol": "grpc"},
            {"type": "IP", "value": "2001:db8::1", "port": 3306, "protocol": "mysql"},
            {"type": "CIDR", "value": "10.0.0.0/8", "protocol": "tcp"},
        ]));
        assert_eq!(canonical(spec.clone()), Ok(spec));
        let plain = canonical(matched(json!([{"type": "IP", "value": "10.0.0.1"}]))).unwrap();
        assert_eq!(plain["default"]["appendMatch"][0]["protocol"], "tcp");
        assert_eq!(canonical(json!({})), Ok(json!({"default": {}})));
        assert_eq!(PassthroughConf::default().mode(), PassthroughMode::Matched);
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let first = |rest: &str| vec![format!("default.appendMatch[0].{rest}")];
        for (bad, want) in [
            (json!({"type": "Domain", "value": "a.example"}), first("protocol")),
            (
                json!({"type": "Domain", "value": "a.example", "port": 1, "protocol": "mysql"}),
                first("protocol"),
            ),
            (json!({"type": "Domain", "value": "*a.example", "protocol": "tls"}), first("value")),
            (json!({"type": "Domain", "value": "*.*.example", "protocol": "tls"}), first("value")),
            (json!({"type": "Domain", "value": "a b", "protocol": "tls"}), first("value")),
            (json!({"type": "Domain", "value": "10.0.0.1", "protocol": "tls"}), first("value")),
            (json!({"type": "Domain", "value": "*.example", "protocol": "http"}), first("port")),
            (json!({"type": "IP", "value": "10.0.0.1", "protocol": "mysql"}), first("port")),
            (json!({"type": "IP", "value": "10.0.0.1", "port": 0}), first("port")),
            (json!({"type": "IP", "value": "10.0.0.1", "port": 65_536}), first("port")),
            (json!({"type": "IP", "value": "10.0.0.0/8"}), first("value")),
            (json!({"type": "IP", "value": "a.example"}), first("value")),
            (json!({"type": "CIDR", "value": "10.0.0.1"}), first("value")),
            (json!({"type": "CIDR", "value": "10.0.0.0/33"}), first("value")),
            (json!({"type": "CIDR", "value": "10.0.0.0/+8"}), first("value")),
            (json!({"type": "Name", "value": "a"}), first("type")),
            (json!({"type": "IP", "value": "10.0.0.1", "protocol": "udp"}), first("protocol")),
        ] {
            assert_eq!(canonical(matched(json!([bad]))), Err(want), "{bad}");
        }
        let two = |protocol: &str, value: &str| {
            canonical(matched(json!([
                {"type": "IP", "value": "10.0.0.1", "port": 80, "protocol": "http"},
                {"type": "IP", "value": value, "port": 80, "protocol": protocol},
            ])))
        };
        assert_eq!(two("http2", "10.0.0.2").unwrap_err(), ["default.appendMatch[1].port"]);
        assert_eq!(two("http", "10.0.0.1").unwrap_err(), ["default.appendMatch[1].value"]);
        assert!(two("tcp", "10.0.0.1").is_ok());
        assert_eq!(
            canonical(json!({"targetRef": {"kind": "MeshService", "labels": {"a": "b"}}})).unwrap_err(),
            ["targetRef.kind"]
        );
        assert_eq!(
            canonical(json!({"default": {"passthroughMode": "Some"}})).unwrap_err(),
            ["default.passthroughMode"]
        );
    }
}
