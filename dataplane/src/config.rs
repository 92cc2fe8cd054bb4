//! Settings and flags of `dataplane run`. Source: kuma-dp, `pkg/config/app/kuma-dp/config.go` and `app/kuma-dp/cmd/run.go`.
use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ursa_proxy::{ProxyArgs, ProxyConfig};
use ursa_runtime::config::{ConfigProblems, Error};

use crate::transparent::STDIN;

/// The only proxy type in Kuma 3, where zone proxies are Dataplanes too.
const PROXY_TYPE: &str = "dataplane";
/// Default file that lists the nameservers.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Settings of `dataplane run`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Name of a Dataplane that exists at the control plane. Cannot be combined with `dataplane` or `dataplane_file`.
    pub name: Option<String>,
    /// Mesh of the Dataplane that `name` refers to.
    pub mesh: Option<String>,
    /// Type of the proxy. Only `dataplane` is accepted.
    pub proxy_type: String,
    /// The Dataplane as YAML or JSON text. Each `{{ variable }}` in it is replaced.
    pub dataplane: Option<String>,
    /// File with the Dataplane, or `-` for standard input. Overrides `dataplane`.
    pub dataplane_file: Option<PathBuf>,
    /// Values of the variables in the Dataplane template. Dots in a name create nested values: `a.b=1` becomes `{a: {b: 1}}`.
    pub dataplane_vars: BTreeMap<String, String>,
    /// Whether this machine's traffic is redirected to the proxy. Default false.
    pub transparent_proxy: bool,
    /// Turns on the transparent proxy with custom settings. Each entry is a file, `-` (standard input) or YAML. Later entries override earlier ones.
    pub transparent_proxy_config: Vec<String>,
    /// The Pod's annotation `ursa.io/redirect`, if the CNI plugin redirects the Pod. The proxy is not ready until the Pod is redirected.
    pub cni_flags: Option<String>,
    /// Resolve the names of the mesh. Default: on if traffic is redirected or outbounds are bound.
    pub dns_enabled: Option<bool>,
    /// Port of the DNS resolver. Default: the port in `transparent_proxy_config`, or 15053.
    pub dns_proxy_port: Option<u16>,
    /// File that lists the nameservers for names outside of the mesh. Default `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
    /// Listen on the virtual IPs of services. These addresses must be assigned to this machine. Default false.
    pub bind_outbounds: bool,
    /// Whether inbound listeners reject connections to ports that the Dataplane does not list. Default true.
    pub strict_inbound_ports: bool,
    /// Whether each Envoy worker thread gets its own listening sockets (`SO_REUSEPORT`). Default true.
    pub reuse_port: bool,
    /// Certificate of the metrics listener, if the mesh requires one.
    pub metrics_cert_path: Option<PathBuf>,
    /// Private key of the metrics listener.
    pub metrics_key_path: Option<PathBuf>,
    /// CA bundle of this host. Default: the first one found at the usual paths.
    pub system_ca_path: Option<PathBuf>,
    /// Let Envoy use IPv6 if this host has it. Default true.
    pub ipv6_enabled: bool,
    /// Memory that Envoy may use, in bytes. The default, 0, uses the cgroup's limit.
    pub max_memory_bytes: u64,
    /// Settings of Envoy and of the connection to the control plane.
    pub proxy: ProxyConfig,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            name: None,
            mesh: None,
            proxy_type: PROXY_TYPE.to_owned(),
            dataplane: None,
            dataplane_file: None,
            dataplane_vars: BTreeMap::new(),
            transparent_proxy: false,
            transparent_proxy_config: Vec::new(),
            cni_flags: None,
            dns_enabled: None,
            dns_proxy_port: None,
            resolv_conf: RESOLV_CONF.into(),
            bind_outbounds: false,
            strict_inbound_ports: true,
            reuse_port: true,
            metrics_cert_path: None,
            metrics_key_path: None,
            system_ca_path: None,
            ipv6_enabled: true,
            max_memory_bytes: 0,
            proxy: ProxyConfig::default(),
        }
    }
}

impl Config {
    fn check(&self, problems: &mut ConfigProblems) {
        let own = self.dataplane.is_some() || self.dataplane_file.is_some();
        let (name, mesh) = (self.name.as_deref(), self.mesh.as_deref());
        problems.check(!own || (name.is_none() && mesh.is_none()), || {
            "--name and --mesh cannot be given together with a Dataplane: both are in it".to_owned()
        });
        problems.check(own || (name.is_some() && mesh.is_some()), || {
            "who is this proxy? Give --dataplane-file, or --name and --mesh of a Dataplane that exists at the control plane".to_owned()
        });
        for (flag, value) in [("--name", name), ("--mesh", mesh)] {
            // Reject characters that indicate a template that was not expanded.
            problems.check(!value.is_some_and(|value| value.contains(['$', '(', ')', '{', '}'])), || {
                format!("{flag} {value:?} contains one of $ ( ) {{ }}")
            });
        }
        problems.check(self.proxy_type == PROXY_TYPE, || {
            format!("--proxy-type {:?} is not known; the only one is {PROXY_TYPE:?}", self.proxy_type)
        });
        problems.check(self.metrics_cert_path.is_some() == self.metrics_key_path.is_some(), || {
            "metrics_cert_path and metrics_key_path must be given together".to_owned()
        });
        problems.check(self.dns_proxy_port != Some(0), || {
            "--dns-proxy-port 0 is not a valid port; leave it out for 15053, or give --dns-enabled=false".to_owned()
        });
        let readers = self.dataplane_file.as_deref().and_then(|path| path.to_str()).into_iter();
        let readers = readers.chain(self.transparent_proxy_config.iter().map(|value| value.trim()));
        problems.check(readers.filter(|value| *value == STDIN).count() <= 1, || {
            "standard input (-) can be read only once: give a file for --dataplane-file or --transparent-proxy-config".to_owned()
        });
    }
}

/// Flags of `dataplane run`, and kuma-dp's environment names for them.
#[derive(Clone, Debug, clap::Args)]
pub struct DataplaneRunArgs {
    /// File with this proxy's Dataplane (YAML or JSON), which may have {{ variables }}; - reads standard input
    #[arg(
        short = 'd',
        long,
        value_name = "FILE",
        env = "KUMA_DATAPLANE_RUNTIME_RESOURCE_PATH",
        help_heading = "Who the proxy is"
    )]
    dataplane_file: Option<String>,

    /// The Dataplane as text, instead of a file
    #[arg(
        long,
        value_name = "YAML",
        env = "KUMA_DATAPLANE_RUNTIME_RESOURCE",
        help_heading = "Who the proxy is"
    )]
    dataplane: Option<String>,

    /// Value for a {{ variable }} of the Dataplane; repeat it for several
    #[arg(short = 'v', long, value_name = "KEY=VALUE", value_parser = variable, value_delimiter = ',', help_heading = "Who the proxy is")]
    dataplane_var: Vec<(String, String)>,

    /// Name of a Dataplane that exists at the control plane
    #[arg(long, env = "KUMA_DATAPLANE_NAME", help_heading = "Who the proxy is")]
    name: Option<String>,

    /// Mesh of the Dataplane that --name refers to
    #[arg(long, env = "KUMA_DATAPLANE_MESH", help_heading = "Who the proxy is")]
    mesh: Option<String>,

    /// Only "dataplane" is known; accepted for unit files of kuma-dp
    #[arg(
        long,
        value_name = "TYPE",
        env = "KUMA_DATAPLANE_PROXY_TYPE",
        hide_short_help = true,
        help_heading = "Who the proxy is"
    )]
    proxy_type: Option<String>,

    /// This machine's traffic is redirected to this proxy, by `dataplane transparent-proxy install` or by kumactl
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, default_missing_value = "true", require_equals = true, help_heading = "Transparent proxy")]
    transparent_proxy: Option<bool>,

    /// Like --transparent-proxy, with custom settings: a file, - for standard input, or YAML; a later one overrides earlier ones
    #[arg(
        long,
        value_name = "FILE",
        allow_hyphen_values = true,
        hide_short_help = true,
        help_heading = "Transparent proxy"
    )]
    transparent_proxy_config: Vec<String>,

    /// Resolve the names of the mesh for the applications of this machine [default: if traffic is redirected]
    #[arg(long, value_name = "BOOL", env = "KUMA_DNS_ENABLED", value_parser = BoolishValueParser::new(), num_args = 0..=1, default_missing_value = "true", require_equals = true, help_heading = "Transparent proxy")]
    dns_enabled: Option<bool>,

    /// Port of the DNS resolver, on loopback [default: 15053]
    #[arg(
        long,
        value_name = "PORT",
        env = "KUMA_DNS_PROXY_PORT",
        hide_short_help = true,
        help_heading = "Transparent proxy"
    )]
    dns_proxy_port: Option<u16>,

    /// For Pods of the CNI plugin: the annotation ursa.io/redirect. The proxy is not ready before the Pod is redirected
    #[arg(long, value_name = "JSON", hide_short_help = true, help_heading = "Transparent proxy")]
    cni_flags: Option<String>,

    /// Bind outbound listeners to real addresses
    #[arg(long, value_name = "BOOL", env = "KUMA_DATAPLANE_RUNTIME_BIND_OUTBOUNDS", value_parser = BoolishValueParser::new(), num_args = 0..=1, default_missing_value = "true", require_equals = true, hide_short_help = true, help_heading = "Envoy")]
    bind_outbounds: Option<bool>,

    /// Certificate of the metrics listener
    #[arg(
        long,
        value_name = "FILE",
        env = "KUMA_DATAPLANE_RUNTIME_METRICS_CERT_PATH",
        hide_short_help = true,
        help_heading = "Envoy"
    )]
    metrics_cert_path: Option<String>,

    /// Key of the metrics listener
    #[arg(
        long,
        value_name = "FILE",
        env = "KUMA_DATAPLANE_RUNTIME_METRICS_KEY_PATH",
        hide_short_help = true,
        help_heading = "Envoy"
    )]
    metrics_key_path: Option<String>,

    // Kuma has these settings only as environment variables, so their flags are hidden from the help.
    #[arg(long, hide = true, env = "KUMA_DATAPLANE_RUNTIME_DYNAMIC_SYSTEM_CA_PATH")]
    system_ca_path: Option<String>,

    #[arg(long, hide = true, env = "KUMA_DATAPLANE_RUNTIME_IPV6_ENABLED", value_parser = BoolishValueParser::new())]
    ipv6_enabled: Option<bool>,

    #[arg(long, hide = true, env = "KUMA_DATAPLANE_RUNTIME_STRICT_INBOUND_PORTS_ENABLED", value_parser = BoolishValueParser::new())]
    strict_inbound_ports: Option<bool>,

    #[arg(long, hide = true, env = "KUMA_DATAPLANE_RUNTIME_REUSE_PORT_ENABLED", value_parser = BoolishValueParser::new())]
    reuse_port: Option<bool>,

    #[arg(long, hide = true, env = "KUMA_DATAPLANE_RESOURCES_MAX_MEMORY_BYTES")]
    max_memory_bytes: Option<u64>,

    /// Under systemd: let `ursactl vm upgrade` replace this process without closing its connections, and keep them open for this long
    #[arg(long, value_name = "DURATION", value_parser = ursa_runtime::config::parse_duration, hide_short_help = true, help_heading = "Stopping")]
    pub hot_restart: Option<std::time::Duration>,

    /// Flags that every proxy has.
    #[command(flatten)]
    pub proxy: ProxyArgs,
}

fn variable(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => Ok((key.trim().to_owned(), value.to_owned())),
        _ => Err("is not KEY=VALUE".to_owned()),
    }
}

impl DataplaneRunArgs {
    /// Loads and checks the settings. Precedence, highest first: flags, environment, file, defaults.
    ///
    /// # Errors
    /// Lists every invalid setting.
    pub fn load(&self) -> Result<Config, Error> {
        self.proxy.load(&self.overrides(), |config: &Config| &config.proxy, Config::check)
    }

    fn overrides(&self) -> Value {
        let given = |value: &Option<String>| value.clone().filter(|value| !value.is_empty());
        let variables: BTreeMap<_, _> = self.dataplane_var.iter().cloned().collect();
        for (key, _) in self.dataplane_var.iter().filter(|(key, value)| variables.get(key) != Some(value)) {
            eprintln!("warning: --dataplane-var {key} is given with different values: the last one applies");
        }
        json!({
            "name": given(&self.name),
            "mesh": given(&self.mesh),
            "proxy_type": given(&self.proxy_type),
            "dataplane": given(&self.dataplane),
            "dataplane_file": given(&self.dataplane_file),
            "dataplane_vars": variables,
            "transparent_proxy": self.transparent_proxy,
            "transparent_proxy_config": Some(&self.transparent_proxy_config).filter(|values| !values.is_empty()),
            "cni_flags": self.cni_flags,
            "dns_enabled": self.dns_enabled,
            "dns_proxy_port": self.dns_proxy_port,
            "bind_outbounds": self.bind_outbounds,
            "strict_inbound_ports": self.strict_inbound_ports,
            "reuse_port": self.reuse_port,
            "metrics_cert_path": given(&self.metrics_cert_path),
            "metrics_key_path": given(&self.metrics_key_path),
            "system_ca_path": given(&self.system_ca_path),
            "ipv6_enabled": self.ipv6_enabled,
            "max_memory_bytes": self.max_memory_bytes,
            "proxy": self.proxy.overrides(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cli, DataplaneCommand};
    use clap::{CommandFactory, Parser};

    fn load(arguments: &[&str]) -> Result<Config, String> {
        let cli = Cli::try_parse_from([&["dataplane", "run"], arguments].concat()).map_err(|error| error.to_string())?;
        let DataplaneCommand::Run(args) = cli.command else {
            return Err("another command".into());
        };
        args.load().map_err(|error| error.to_string())
    }

    #[test]
    fn clap_command_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn command_line_of_kuma_dp_is_understood() {
        let config = load(&[
            "--cp-address=https://zone:5678",
            "--ca-cert-file",
            "/ca",
            "--dataplane-token-file=/t",
            "--dataplane-file=/d.yaml",
            "--dataplane-var",
            "name=web",
            "-v",
            "address=10.0.0.7,port=80",
            "--dns-enabled",
            "--binary-path",
            "envoy",
            "--proxy-type=dataplane",
        ])
        .unwrap();
        assert_eq!(config.dataplane_file, Some("/d.yaml".into()));
        assert_eq!(config.dataplane_vars["address"], "10.0.0.7");
        assert_eq!(config.dataplane_vars["port"], "80");
        assert_eq!((config.dns_enabled, config.transparent_proxy), (Some(true), false));
        assert_eq!(config.proxy.envoy.path, Some("envoy".into()));
    }

    #[test]
    fn redirection_is_configured_as_for_kuma_dp() {
        let config = load(&[
            "--name=a",
            "--mesh=default",
            "--transparent-proxy",
            "--transparent-proxy-config=/tp.yaml",
            "--transparent-proxy-config",
            "-",
            "--dns-enabled=false",
            "--dns-proxy-port=16053",
        ])
        .unwrap();
        assert!(config.transparent_proxy);
        assert_eq!(config.transparent_proxy_config, ["/tp.yaml", "-"]);
        assert_eq!((config.dns_enabled, config.dns_proxy_port), (Some(false), Some(16053)));
        let refused = load(&["--dataplane-file=-", "--transparent-proxy-config=-", "--dns-proxy-port=0"]).unwrap_err();
        assert!(refused.contains("only once") && refused.contains("--dns-proxy-port"), "{refused}");
    }

    #[test]
    fn missing_or_conflicting_proxy_identity_flags_are_rejected() {
        assert!(load(&[]).unwrap_err().contains("who is this proxy"));
        assert!(load(&["--name=a"]).unwrap_err().contains("--mesh"));
        assert!(load(&["--name=a", "--mesh=m", "--dataplane=x"]).unwrap_err().contains("together"));
        assert!(load(&["--name=${POD}", "--mesh=m"]).unwrap_err().contains("--name"));
        assert!(
            load(&["--name=a", "--mesh=m", "--proxy-type=ingress"])
                .unwrap_err()
                .contains("ingress")
        );
        assert!(load(&["--name=a", "--mesh=m", "-v", "x"]).unwrap_err().contains("KEY=VALUE"));
    }
}
