//! The body of the bootstrap request, with every field that kuma-dp sends.
//!
//! It contains the dataplane token, so it has no `Debug` and is never logged. Source: Kuma, `pkg/xds/bootstrap/types/bootstrap_request.go`.
use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use super::transparent::TransparentProxy;

/// Label that names the workload. The proxy's identity is derived from it, and the token is bound to it.
const WORKLOAD: &str = "kuma.io/workload";
/// The listener types of a zone proxy, each with the tag that the proxy's dataplane token must have. An ingress publishes an address of the
/// zone; an egress forwards traffic out of the mesh.
const ZONE_LISTENERS: [(&str, &str); 2] = [
    ("ZoneIngress", "kuma.io/listener-zoneingress=enabled"),
    ("ZoneEgress", "kuma.io/listener-zoneegress=enabled"),
];

/// Body of `POST /bootstrap`.
#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BootstrapRequest {
    /// Mesh of the proxy.
    pub mesh: String,
    /// Name of its Dataplane.
    pub name: String,
    /// Always `dataplane`, because Kuma 3 treats zone proxies as Dataplanes too.
    pub proxy_type: String,
    /// The dataplane token, which authenticates the proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane_token: Option<String>,
    /// Path of the token's file on this host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane_token_path: Option<String>,
    /// The Dataplane resource as JSON, if the proxy registers itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane_resource: Option<String>,
    /// Versions of this program and of Envoy.
    pub version: ProxyVersion,
    /// PEM of the CA with which Envoy verifies the control plane. If it is empty, the control plane chooses the CA.
    pub ca_cert: String,
    /// Extra entries for the metadata of the Envoy node, which the control plane reads.
    pub dynamic_metadata: BTreeMap<String, String>,
    /// Port of this program's DNS server. 0 means that there is no server, and is not sent.
    #[serde(skip_serializing_if = "is_zero")]
    pub dns_port: u32,
    /// Port of `/ready`.
    #[serde(skip_serializing_if = "is_zero")]
    pub readiness_port: u32,
    /// Whether the proxy for application probes is enabled. For historical reasons, the field's JSON name suggests the opposite meaning.
    #[serde(rename = "appProbeProxyDisabled", skip_serializing_if = "is_false")]
    pub app_probe_proxy_enabled: bool,
    /// Name of the operating system: `linux`.
    pub operating_system: String,
    /// The features that this program supports, by Kuma's names.
    pub features: Vec<String>,
    /// Resource limits of the proxy.
    pub resources: ProxyResourceLimits,
    /// Folder of all unix sockets.
    pub workdir: String,
    /// Certificate of the metrics listener.
    pub metrics_resources: MetricsResources,
    /// The operating system's CA bundle on this host.
    pub system_ca_path: String,
    /// The transparent proxy settings. Omitted if traffic is not redirected to this proxy.
    #[serde(rename = "dataplaneConfig", skip_serializing_if = "Option::is_none")]
    pub transparent_proxy: Option<TransparentProxy>,
    /// Whether this host has IPv6. The JSON name is `ipv6Enabled`, as in Kuma.
    #[serde(rename = "ipv6Enabled")]
    pub ipv6_enabled: bool,
    /// A SPIRE agent on this host.
    pub spire_resources: SpireResources,
}

/// Versions of this program and of Envoy.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxyVersion {
    /// The build of this program, which takes the place of kuma-dp.
    pub kuma_dp: SidecarBuild,
    /// The build of Envoy.
    pub envoy: EnvoyBuild,
}

/// Build of our program.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SidecarBuild {
    /// Semantic version.
    pub version: String,
    /// Tag it was built from.
    pub git_tag: String,
    /// Commit it was built from.
    pub git_commit: String,
    /// Date of the build.
    pub build_date: String,
}

/// Build of the Envoy binary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EnvoyBuild {
    /// The version, such as `1.40.0`.
    pub version: String,
    /// Envoy's build string, in the form `revision/version/status/type/ssl`.
    pub build: String,
    /// Whether Envoy is of the release line that our configuration targets.
    pub kuma_dp_compatible: bool,
}

/// Resource limits of the proxy.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxyResourceLimits {
    /// Memory limit in bytes, or 0 for no limit.
    pub max_heap_size_bytes: u64,
    /// Envoy's limit of open files, or 0 for no limit. An extension of Ursa.
    pub max_open_files: u64,
}

/// Certificate of the metrics listener.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MetricsResources {
    /// Path of the certificate. Empty if there is no certificate.
    pub cert_path: String,
    /// Path of its key.
    pub key_path: String,
}

/// A SPIRE agent on this host.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SpireResources {
    /// Path of the agent's socket. Empty if there is no agent.
    pub socket_path: String,
}

impl BootstrapRequest {
    /// Returns the command line with which an administrator generates a dataplane token for this proxy.
    pub(super) fn token_command(&self) -> String {
        let dataplane: Value = self
            .dataplane_resource
            .as_deref()
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default();
        let mut command = format!("ursactl token dataplane --mesh {} --name {}", self.mesh, self.name);
        if let Some(workload) = dataplane["labels"][WORKLOAD].as_str() {
            command += &format!(" --workload {workload}");
        }
        let listeners = dataplane["networking"]["listeners"].as_array();
        for (kind, tag) in ZONE_LISTENERS {
            if listeners.is_some_and(|all| all.iter().any(|listener| listener["type"] == kind)) {
                command += &format!(" --tag {tag}");
            }
        }
        command + " --valid-for 720h"
    }
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

fn is_false(flag: &bool) -> bool {
    !*flag
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn bootstrap_request_uses_kumas_json_field_names() {
        let request = BootstrapRequest {
            mesh: "default".into(),
            name: "frontend-1".into(),
            proxy_type: "dataplane".into(),
            dataplane_token: Some("t".into()),
            dataplane_token_path: Some("/t".into()),
            dataplane_resource: Some("{}".into()),
            version: ProxyVersion {
                kuma_dp: SidecarBuild {
                    version: "0.1.0".into(),
                    ..SidecarBuild::default()
                },
                envoy: EnvoyBuild {
                    version: "1.40.0".into(),
                    build: "a/1.40.0/c/d/e".into(),
                    kuma_dp_compatible: true,
                },
            },
            ca_cert: "PEM".into(),
            dynamic_metadata: BTreeMap::from([("ursa.io/advertised-port".into(), "10001".into())]),
            dns_port: 15053,
            readiness_port: 9902,
            app_probe_proxy_enabled: true,
            operating_system: "linux".into(),
            features: vec!["feature-reuse-port".into()],
            resources: ProxyResourceLimits {
                max_heap_size_bytes: 7,
                max_open_files: 9,
            },
            workdir: "/run/w".into(),
            metrics_resources: MetricsResources {
                cert_path: "c".into(),
                key_path: "k".into(),
            },
            system_ca_path: "/ca".into(),
            transparent_proxy: Some(TransparentProxy::default()),
            ipv6_enabled: true,
            spire_resources: SpireResources { socket_path: "/s".into() },
        };
        let wanted = json!({
            "mesh": "default", "name": "frontend-1", "proxyType": "dataplane", "dataplaneToken": "t",
            "dataplaneTokenPath": "/t", "dataplaneResource": "{}",
            "version": {
                "kumaDp": {"version": "0.1.0", "gitTag": "", "gitCommit": "", "buildDate": ""},
                "envoy": {"version": "1.40.0", "build": "a/1.40.0/c/d/e", "kumaDpCompatible": true},
            },
            "caCert": "PEM", "dynamicMetadata": {"ursa.io/advertised-port": "10001"}, "dnsPort": 15053,
            "readinessPort": 9902, "appProbeProxyDisabled": true, "operatingSystem": "linux",
            "features": ["feature-reuse-port"], "resources": {"maxHeapSizeBytes": 7, "maxOpenFiles": 9}, "workdir": "/run/w",
            "metricsResources": {"certPath": "c", "keyPath": "k"}, "systemCaPath": "/ca", "ipv6Enabled": true,
            "dataplaneConfig": {"ipFamilyMode": "dualstack", "redirect": {
                "inbound": {"enabled": true, "port": 15006}, "outbound": {"enabled": true, "port": 15001},
                "dns": {"enabled": false, "port": 15053}, "vnet": {},
            }},
            "spireResources": {"socketPath": "/s"},
        });
        assert_eq!(serde_json::to_value(request).unwrap(), wanted);
    }

    #[test]
    fn command_for_a_token_has_what_the_proxy_needs() {
        let request = |dataplane: Option<Value>| BootstrapRequest {
            mesh: "default".into(),
            name: "a".into(),
            dataplane_resource: dataplane.map(|dataplane| dataplane.to_string()),
            ..BootstrapRequest::default()
        };
        let ingress = json!({"labels": {"kuma.io/workload": "w"}, "networking": {"listeners": [{"type": "ZoneIngress"}]}});
        let egress = json!({"networking": {"listeners": [{"type": "ZoneEgress"}]}});
        let begin = "ursactl token dataplane --mesh default --name a";
        for (dataplane, options) in [
            (None, ""),
            (Some(json!({"labels": {"kuma.io/workload": "w"}})), " --workload w"),
            (Some(ingress), " --workload w --tag kuma.io/listener-zoneingress=enabled"),
            (Some(egress), " --tag kuma.io/listener-zoneegress=enabled"),
        ] {
            assert_eq!(request(dataplane).token_command(), format!("{begin}{options} --valid-for 720h"));
        }
    }

    #[test]
    fn optional_fields_are_left_out_as_go_does() {
        let sent = serde_json::to_value(BootstrapRequest::default()).unwrap();
        for absent in [
            "dataplaneToken",
            "dataplaneTokenPath",
            "dataplaneResource",
            "dnsPort",
            "dataplaneConfig",
            "appProbeProxyDisabled",
        ] {
            assert!(sent.get(absent).is_none(), "{absent}");
        }
    }
}
