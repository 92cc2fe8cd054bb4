//! Settings and flags of `zone-ingress run`.
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ursa_model::ZoneName;
use ursa_proxy::{ProxyArgs, ProxyConfig};
use ursa_runtime::config::{ConfigProblems, Error};

/// Default port of the ingress. Kuma's zone ingress uses the same port.
const PORT: u16 = 10001;
/// Default for both the Dataplane name and the workload name of the ingress.
const NAME: &str = "zone-ingress";
/// Maximum length of a DNS name, in bytes.
const MAX_HOST: usize = 253;

/// Settings of `zone-ingress run`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Name of the ingress's Dataplane. Default `zone-ingress`.
    pub name: String,
    /// The mesh that the ingress serves. The list must have exactly one entry. Default `[default]`.
    pub meshes: Vec<String>,
    /// Value of the label `kuma.io/workload`, from which the ingress's identity is derived. Default `zone-ingress`.
    pub workload: String,
    /// Further labels of the ingress's Dataplane.
    pub labels: BTreeMap<String, String>,
    /// IP address of this host that Envoy listens on. Must be given.
    pub address: IpAddr,
    /// Port of the ingress. Default 10001.
    pub port: u16,
    /// Host name or IP address at which other zones reach the ingress, for example through NAT or a load balancer. Default: `address`.
    pub advertised_address: Option<String>,
    /// Port at which other zones reach the ingress. Default: `port`.
    pub advertised_port: Option<u16>,
    /// Name of the zone that relays calls to this zone. With a relay, this zone needs no open inbound port. If unset, other zones connect
    /// directly.
    pub relay: Option<String>,
    /// Port of a zone egress in the same Envoy, through which this zone's proxies reach external services. If unset, there is no egress.
    pub egress_port: Option<u16>,
    /// Settings of Envoy and of the connection to the control plane.
    pub proxy: ProxyConfig,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            name: NAME.to_owned(),
            meshes: vec!["default".to_owned()],
            workload: NAME.to_owned(),
            labels: BTreeMap::new(),
            address: IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            port: PORT,
            advertised_address: None,
            advertised_port: None,
            relay: None,
            egress_port: None,
            proxy: ProxyConfig::default(),
        }
    }
}

impl Config {
    fn check(&self, problems: &mut ConfigProblems) {
        problems.check(self.meshes.len() == 1 && self.meshes.iter().all(|mesh| !mesh.is_empty()), || {
            format!("meshes: exactly one, not {:?}; run a zone-ingress per mesh", self.meshes)
        });
        problems.check(!self.name.is_empty(), || "--name must not be empty".to_owned());
        problems.check(!self.workload.is_empty(), || {
            "--workload must not be empty: without it no identity is issued".to_owned()
        });
        problems.check(!self.address.is_unspecified(), || {
            "--address is needed: the IP address of this host that the ingress listens on".to_owned()
        });
        for (flag, port) in [
            ("--port", Some(self.port)),
            ("--advertised-port", self.advertised_port),
            ("--egress-port", self.egress_port),
        ] {
            problems.check(port != Some(0), || format!("{flag} must not be 0"));
        }
        problems.check(self.egress_port != Some(self.port), || {
            "--egress-port must differ from --port".to_owned()
        });
        if let Some(relay) = &self.relay {
            problems.check(relay.parse::<ZoneName>().is_ok(), || {
                format!("--relay {relay:?} is not the name of a zone; `ursactl zone list` lists them")
            });
            problems.check(self.advertised_address.is_none() && self.advertised_port.is_none(), || {
                "--relay excludes --advertised-address and --advertised-port: other zones use the relay's address".to_owned()
            });
        }
        if let Some(host) = &self.advertised_address {
            problems.check(is_host(host), || {
                format!("--advertised-address {host:?} is neither an IP address nor a host name")
            });
        }
    }
}

fn is_host(text: &str) -> bool {
    let label = |label: &str| {
        let inside = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        inside && (1..=63).contains(&label.len()) && !label.starts_with('-') && !label.ends_with('-')
    };
    match text.parse::<IpAddr>() {
        Ok(address) => !address.is_unspecified(),
        // Reject a name that ends in a digit, because it is probably a mistyped IP address.
        Err(_) => {
            text.len() <= MAX_HOST && text.split('.').all(label) && text.rsplit('.').next().is_some_and(|last| last.parse::<u64>().is_err())
        }
    }
}

/// Flags of `zone-ingress run`.
#[derive(Clone, Debug, clap::Args)]
pub struct IngressRunArgs {
    /// IP address of this host that the ingress listens on
    #[arg(long, value_name = "IP", help_heading = "Zone ingress")]
    address: Option<IpAddr>,

    /// Port of the ingress [default: 10001]
    #[arg(long, help_heading = "Zone ingress")]
    port: Option<u16>,

    /// Host name or IP address at which other zones reach the ingress [default: --address]
    #[arg(long, value_name = "HOST", help_heading = "Zone ingress")]
    advertised_address: Option<String>,

    /// Port at which other zones reach the ingress [default: --port]
    #[arg(long, value_name = "PORT", help_heading = "Zone ingress")]
    advertised_port: Option<u16>,

    /// Hide this zone: keep tunnels open to the ingress of ZONE, which relays calls, so that no inbound port is needed
    #[arg(long, value_name = "ZONE", help_heading = "Zone ingress")]
    relay: Option<String>,

    /// Also act as the zone's egress, on this port; the token needs the tag kuma.io/listener-zoneegress=enabled
    #[arg(long, value_name = "PORT", help_heading = "Zone ingress")]
    egress_port: Option<u16>,

    /// Name of its Dataplane [default: zone-ingress]
    #[arg(long, env = "KUMA_DATAPLANE_NAME", help_heading = "Zone ingress")]
    name: Option<String>,

    /// The mesh it serves [default: default]
    #[arg(long, env = "KUMA_DATAPLANE_MESH", help_heading = "Zone ingress")]
    mesh: Option<String>,

    /// Value of its label kuma.io/workload, which its identity and token are bound to [default: zone-ingress]
    #[arg(long, help_heading = "Zone ingress")]
    workload: Option<String>,

    /// Flags that every proxy has.
    #[command(flatten)]
    pub proxy: ProxyArgs,
}

impl IngressRunArgs {
    /// Loads and validates the settings. Flags override the environment, which overrides the file.
    ///
    /// # Errors
    /// The settings are invalid; the error lists every problem.
    pub fn load(&self) -> Result<Config, Error> {
        self.proxy.load(&self.overrides(), |config: &Config| &config.proxy, Config::check)
    }

    fn overrides(&self) -> Value {
        let given = |value: &Option<String>| value.clone().filter(|value| !value.is_empty());
        json!({
            "name": given(&self.name),
            "meshes": given(&self.mesh).map(|mesh| [mesh]),
            "workload": given(&self.workload),
            "address": self.address,
            "port": self.port,
            "advertised_address": given(&self.advertised_address),
            "advertised_port": self.advertised_port,
            "relay": given(&self.relay),
            "egress_port": self.egress_port,
            "proxy": self.proxy.overrides(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cli, IngressCommand};
    use clap::{CommandFactory, Parser};

    fn load(arguments: &[&str]) -> Result<Config, String> {
        let cli = Cli::try_parse_from([&["zone-ingress", "run"], arguments].concat()).map_err(|error| error.to_string())?;
        let IngressCommand::Run(args) = cli.command else {
            return Err("another command".into());
        };
        args.load().map_err(|error| error.to_string())
    }

    #[test]
    fn clap_command_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_reach_the_config() {
        let config = load(&[
            "--address=127.0.1.2",
            "--advertised-address=lb.east.example",
            "--advertised-port=443",
            "--mesh=m",
            "--drain-time=1s",
        ]);
        let config = config.unwrap();
        assert_eq!((config.name.as_str(), config.workload.as_str(), config.port), (NAME, NAME, PORT));
        assert_eq!(config.meshes, ["m"]);
        assert_eq!(config.advertised_address.as_deref(), Some("lb.east.example"));
        assert_eq!(config.proxy.drain.time.as_secs(), 1);
    }

    #[test]
    fn invalid_flags_are_reported_by_name() {
        assert!(load(&[]).unwrap_err().contains("--address is needed"));
        let error = load(&[
            "--address=::1",
            "--port=7",
            "--egress-port=7",
            "--advertised-address=1.2.3.4.5",
            "--advertised-port=0",
        ])
        .unwrap_err();
        for part in ["--egress-port must differ", "\"1.2.3.4.5\"", "--advertised-port must not be 0"] {
            assert!(error.contains(part), "{part} is missing in: {error}");
        }
        let error = load(&["--address=::1", "--relay=Hub", "--advertised-port=443"]).unwrap_err();
        assert!(
            error.contains("is not the name of a zone") && error.contains("--relay excludes"),
            "{error}"
        );
    }

    #[test]
    fn hosts_are_names_or_addresses() {
        for good in ["10.0.0.1", "fd00::1", "ingress.east.example.com", "lb", "ingress-1"] {
            assert!(is_host(good), "{good}");
        }
        for bad in ["", "0.0.0.0", "a..b", "-a", "http://x", "a:1", "10.0.0"] {
            assert!(!is_host(bad), "{bad}");
        }
    }
}
