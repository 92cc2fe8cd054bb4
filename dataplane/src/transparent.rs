//! Reads how traffic is redirected to this proxy, from Kuma's transparent proxy configuration.
//!
//! Missing settings keep Kuma's defaults. Settings that concern only the installation of the rules are accepted, and named in a warning.
//! Source: kuma-dp, `app/kuma-dp/cmd/run.go` and `pkg/transparentproxy/config/config.go`.
use std::path::Path;

use serde_json::Value;
use ursa_proxy::control_plane::{DNS_PORT, IpFamilyMode, RedirectedFlow, TransparentProxy};
use ursa_runtime::{document, text};

use crate::Config;

/// Maximum size of a configuration. A typical one has a few KiB.
const MAX_BYTES: u64 = 1024 * 1024;
/// The file name that stands for standard input.
pub(crate) const STDIN: &str = "-";

/// The traffic redirection settings of this proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedirectionSettings {
    /// The settings that are sent to the control plane. `None` if nothing is redirected.
    pub transparent_proxy: Option<TransparentProxy>,
    /// Port of the resolver for names of the mesh. `None` if the resolver is off.
    pub dns_port: Option<u16>,
}

/// Why the configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read the transparent proxy's configuration from {from}; --transparent-proxy-config takes a file, - or YAML")]
    Read { from: String, source: std::io::Error },
    /// The configuration is invalid.
    #[error("the transparent proxy's configuration from {from} cannot be used: {reason}")]
    Invalid { from: String, reason: String },
}

/// Reads the redirection settings from `config`.
///
/// # Errors
/// A configuration is unreadable or invalid.
pub(crate) fn read(config: &Config) -> Result<RedirectionSettings, Error> {
    let mut proxy = TransparentProxy::default();
    let mut dns = Given::default();
    let mut is_on = config.transparent_proxy;
    for value in config.transparent_proxy_config.iter().filter(|value| !value.trim().is_empty()) {
        is_on = true;
        if is_inline(value) {
            dns.cover(apply(&mut proxy, value, "the command line")?);
            continue;
        }
        for path in value.split(',').map(str::trim).filter(|path| !path.is_empty()) {
            let (from, text) = read_file(path)?;
            dns.cover(apply(&mut proxy, &text, &from)?);
        }
    }
    let dns_is_on = config
        .dns_enabled
        .or(dns.enabled.filter(|_| is_on))
        .unwrap_or(is_on || config.bind_outbounds);
    let port = config.dns_proxy_port.or(dns.port).unwrap_or(DNS_PORT);
    proxy.redirect.dns = RedirectedFlow { enabled: dns_is_on, port };
    Ok(RedirectionSettings {
        transparent_proxy: is_on.then_some(proxy),
        dns_port: dns_is_on.then_some(port),
    })
}

/// The `enabled` and `port` settings that one configuration source sets for one kind of redirected traffic.
#[derive(Clone, Copy, Debug, Default)]
struct Given {
    enabled: Option<bool>,
    port: Option<u16>,
}

impl Given {
    fn cover(&mut self, newer: Self) {
        self.enabled = newer.enabled.or(self.enabled);
        self.port = newer.port.or(self.port);
    }

    fn change(self, flow: &mut RedirectedFlow) {
        flow.enabled = self.enabled.unwrap_or(flow.enabled);
        flow.port = self.port.unwrap_or(flow.port);
    }
}

/// Whether the value is inline configuration, and not a file name.
fn is_inline(value: &str) -> bool {
    value.trim_start().starts_with('{') || value.contains('\n') || document::looks_like_yaml(value)
}

fn read_file(path: &str) -> Result<(String, String), Error> {
    let (from, read) = if path == STDIN {
        ("standard input".to_owned(), text::read_from(std::io::stdin(), MAX_BYTES))
    } else {
        (path.to_owned(), text::read(Path::new(path), MAX_BYTES))
    };
    match read {
        Ok(text) => Ok((from, text)),
        Err(source) => Err(Error::Read { from, source }),
    }
}

/// Applies the settings in `text` to `proxy`. Returns the DNS settings separately, because flags may override them.
fn apply(proxy: &mut TransparentProxy, text: &str, from: &str) -> Result<Given, Error> {
    let invalid = |reason: String| Error::Invalid {
        from: from.to_owned(),
        reason,
    };
    let document = document::from_yaml(text).map_err(invalid)?;
    if !document.is_object() && !document.is_null() {
        return Err(invalid("it has no keys, such as `redirect`".to_owned()));
    }
    let unused = unused(&document, "");
    if !unused.is_empty() {
        eprintln!(
            "warning: these settings of the transparent proxy from {from} have no effect on the sidecar: {}",
            unused.join(", ")
        );
    }
    if let Some(mode) = present(&document["ipFamilyMode"]) {
        proxy.ip_family_mode = match mode.as_str().map(str::to_lowercase).as_deref() {
            Some("" | "dualstack") => IpFamilyMode::DualStack,
            Some("ipv4") => IpFamilyMode::Ipv4,
            _ => return Err(invalid(format!("`ipFamilyMode` is {mode}, not dualstack or ipv4"))),
        };
    }
    let redirect = &document["redirect"];
    let direction = |name: &str| given(&redirect[name]).map_err(|reason| invalid(format!("`redirect.{name}.{reason}")));
    direction("inbound")?.change(&mut proxy.redirect.inbound);
    direction("outbound")?.change(&mut proxy.redirect.outbound);
    if let Some(networks) = redirect["vnet"]["networks"].as_array() {
        proxy.redirect.vnet.networks = networks.iter().filter_map(|network| network.as_str().map(str::to_owned)).collect();
    }
    direction("dns")
}

/// Returns the paths of the values that [`apply`] does not read. `path` is the path of `value`.
fn unused(value: &Value, path: &str) -> Vec<String> {
    match (value, Vec::from_iter(path.split('/').skip(1)).as_slice()) {
        (Value::Null, _)
        | (_, ["ipFamilyMode"] | ["redirect", "inbound" | "outbound" | "dns", "enabled" | "port"])
        | (Value::Array(_), ["redirect", "vnet", "networks"]) => Vec::new(),
        (Value::Object(fields), _) => fields
            .iter()
            .flat_map(|(key, value)| unused(value, &format!("{path}/{key}")))
            .collect(),
        (_, keys) => vec![keys.join(".")],
    }
}

fn given(flow: &Value) -> Result<Given, String> {
    let enabled = match present(&flow["enabled"]) {
        None => None,
        Some(value) => Some(value.as_bool().ok_or_else(|| format!("enabled` is {value}, not true or false"))?),
    };
    let port = match present(&flow["port"]) {
        None => None,
        Some(value) => {
            let port = value.as_u64().and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0);
            Some(port.ok_or_else(|| format!("port` is {value}, not a port from 1 to 65535"))?)
        }
    };
    Ok(Given { enabled, port })
}

fn present(value: &Value) -> Option<&Value> {
    Some(value).filter(|value| !value.is_null())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn config(values: &[&str]) -> Config {
        Config {
            transparent_proxy_config: values.iter().map(|value| (*value).to_owned()).collect(),
            ..Config::default()
        }
    }

    fn told(values: &[&str]) -> Value {
        serde_json::to_value(read(&config(values)).unwrap().transparent_proxy).unwrap()
    }

    #[test]
    fn default_config_redirects_nothing() {
        assert_eq!(read(&Config::default()).unwrap(), RedirectionSettings::default());
        assert_eq!(read(&config(&["", " "])).unwrap(), RedirectionSettings::default());
    }

    #[test]
    fn transparent_proxy_flag_defaults_to_kumas_ports_and_dns() {
        let config = Config {
            transparent_proxy: true,
            ..Config::default()
        };
        let redirection = read(&config).unwrap();
        assert_eq!(redirection.dns_port, Some(15053));
        let wanted = json!({"ipFamilyMode": "dualstack", "redirect": {
            "inbound": {"enabled": true, "port": 15006}, "outbound": {"enabled": true, "port": 15001},
            "dns": {"enabled": true, "port": 15053}, "vnet": {},
        }});
        assert_eq!(serde_json::to_value(redirection.transparent_proxy).unwrap(), wanted);
    }

    #[test]
    fn later_configs_override_only_the_fields_they_set() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tp.yaml");
        let text =
            "kumaDPUser: kuma-dp\nipFamilyMode: IPv4\nredirect:\n  inbound: {port: 16006, excludePorts: [22]}\n  outbound: {port: 16001}\n";
        std::fs::write(&path, text).unwrap();
        let wanted = json!({"ipFamilyMode": "ipv4", "redirect": {
            "inbound": {"enabled": false, "port": 16006}, "outbound": {"enabled": true, "port": 17001},
            "dns": {"enabled": true, "port": 15053}, "vnet": {"networks": ["docker0:172.17.0.0/16"]},
        }});
        let later = r#"{"redirect": {"outbound": {"port": 17001}, "vnet": {"networks": ["docker0:172.17.0.0/16"]}}}"#;
        let file = path.to_str().unwrap();
        assert_eq!(told(&[file, "redirect: {inbound: {enabled: false}}", later]), wanted);
        assert_eq!(told(&[&format!("{file},{file}")])["redirect"]["inbound"]["port"], 16006);
    }

    #[test]
    fn dns_flags_override_the_config_file() {
        let dns = |enabled: Option<bool>, port: Option<u16>, value: &str| {
            let config = Config {
                dns_enabled: enabled,
                dns_proxy_port: port,
                ..config(&[value])
            };
            read(&config).unwrap().dns_port
        };
        let off = "redirect: {dns: {enabled: false, port: 16053}}";
        assert_eq!(dns(None, None, off), None);
        assert_eq!(dns(Some(true), None, off), Some(16053));
        assert_eq!(dns(Some(true), Some(17053), off), Some(17053));
        assert_eq!(dns(Some(false), None, "redirect: {}"), None);
        assert_eq!(
            dns(Some(true), None, ""),
            Some(15053),
            "a Dataplane can tell of the redirection itself"
        );
    }

    #[test]
    fn invalid_config_error_names_the_field() {
        let problem = |value: &str| read(&config(&[value])).unwrap_err().to_string();
        assert!(problem("/no/such/file").contains("/no/such/file"));
        assert!(problem("ipFamilyMode: ipv6").ends_with("`ipFamilyMode` is \"ipv6\", not dualstack or ipv4"));
        assert!(problem("redirect: {inbound: {port: 0}}").ends_with("`redirect.inbound.port` is 0, not a port from 1 to 65535"));
        assert!(problem("redirect: {dns: {enabled: 1}}").ends_with("`redirect.dns.enabled` is 1, not true or false"));
        assert!(problem("{redirect: ").contains("the command line"));
        assert!(problem("- a\n- b").contains("no keys"));
    }

    #[test]
    fn unused_settings_are_reported() {
        let settings = json!({"ipFamilyMode": "ipv4", "redirect": {"dns": false, "inbound": {"enabled": true, "prot": 1}}});
        assert_eq!(unused(&settings, ""), ["redirect.dns", "redirect.inbound.prot"]);
    }
}
