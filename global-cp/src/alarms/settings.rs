//! The section `notifications` of the configuration.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    time::Duration,
};

use anyhow::Context;
use hyper::Uri;
use serde::{Deserialize, Serialize};
use ursa_diagnosis::{FindingSubject, listed};
use ursa_model::Kind;
use ursa_runtime::{RedactedValue, config::ConfigProblems, outbound};
use ursa_state::ResourceCatalog;
use ursa_traffic::outcome::PASSTHROUGH;

use super::{receiver::Receiver, silences::services_and_workloads};

const MAX_RECEIVERS: usize = 16;
/// The path at which Alertmanager takes alerts, below its own URL.
const ALERTS_PATH: &str = "/api/v2/alerts";

/// Where alarms are sent, and when.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NotificationsConfig {
    /// The URL at which users reach the REST API, for links to the GUI.
    pub(super) external_url: String,
    /// The time between two passes over all alarms and checks.
    #[serde(with = "humantime_serde")]
    pub(super) interval: Duration,
    /// How long a check must fail before it is sent, and how long any problem must be gone before its end is sent.
    #[serde(with = "humantime_serde")]
    pub(super) settle: Duration,
    pub(super) receivers: BTreeMap<String, ReceiverSettings>,
}

/// One receiver of notifications.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ReceiverSettings {
    #[serde(rename = "type")]
    pub(super) format: Format,
    /// The receiver's URL. It is a secret, because the path of a webhook is its password.
    url: RedactedValue<String>,
    /// The CA of the receiver's certificate, as PEM. Default: the authorities that this machine trusts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) ca_file: Option<PathBuf>,
    #[serde(default)]
    pub(super) headers: BTreeMap<String, RedactedValue<String>>,
    #[serde(default)]
    meshes: Vec<String>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default)]
    services: Vec<String>,
}

/// Says which alarms a receiver gets. An empty list allows all values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Selector {
    pub(super) meshes: Vec<String>,
    pub(super) namespaces: Vec<String>,
    /// Services and workloads, as `NAME` or `NAME.NAMESPACE`.
    pub(super) services: Vec<String>,
}

/// The selector of each receiver, by its name.
pub(super) type Selectors = BTreeMap<String, Selector>;

impl Selector {
    pub(super) fn selects_all(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn selects(&self, FindingSubject { mesh, namespace, name, .. }: &FindingSubject) -> bool {
        let allows = |list: &[String], value: &String| list.is_empty() || list.contains(value);
        let has_name = allows(&self.services, name) || self.services.contains(&format!("{name}.{namespace}"));
        has_name && allows(&self.meshes, mesh) && allows(&self.namespaces, namespace)
    }

    /// Returns a sentence about the entries that, together with the other lists, select nothing that exists now.
    pub(super) fn warning(&self, receiver: &str, catalog: &ResourceCatalog) -> Option<String> {
        if self.selects_all() {
            return None;
        }
        // Hosts outside of the mesh have alarms, but no resources.
        let hosts = self
            .services
            .iter()
            .map(String::as_str)
            .filter(|name| name.contains(':') || *name == PASSTHROUGH);
        let meshes = catalog.durable.list(Kind::Mesh);
        let others = meshes.flat_map(|mesh| {
            hosts
                .clone()
                .chain([""])
                .map(|name| FindingSubject::named("", name).in_mesh(mesh.name()))
        });
        let selected = BTreeSet::from_iter(services_and_workloads(catalog).chain(others).filter(|one| self.selects(one)));
        let idle = |kind: &str, list: &[String], is_named: fn(&FindingSubject, &str) -> bool| {
            let unused = list.iter().filter(|name| !selected.iter().any(|one| is_named(one, name)));
            Vec::from_iter(unused.map(|name| format!("{kind} {name}")))
        };
        let all = [
            idle("service", &self.services, |one, name| {
                one.name == name || name.rsplit_once('.') == Some((&one.name, &one.namespace))
            }),
            idle("namespace", &self.namespaces, |one, name| one.namespace == name),
            idle("mesh", &self.meshes, |one, name| one.mesh == name),
        ];
        let all = all.concat();
        (!all.is_empty()).then(|| format!("Receiver {receiver} selects nothing with {}", listed(all)))
    }
}

/// The protocol of a receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Format {
    Alertmanager,
    Slack,
}

impl Default for NotificationsConfig {
    fn default() -> Self {
        Self {
            external_url: String::new(),
            interval: Duration::from_secs(10),
            settle: Duration::from_secs(60),
            receivers: BTreeMap::new(),
        }
    }
}

impl NotificationsConfig {
    pub(crate) fn validate(&self, problems: &mut ConfigProblems) {
        for (name, time) in [("interval", self.interval), ("settle", self.settle)] {
            problems.check((1..=900).contains(&time.as_secs()), || {
                format!("notifications.{name} must be from 1s to 15m")
            });
        }
        let is_plain = web_url(&self.external_url).is_some() && !self.external_url.contains(['?', '#', '@', '|']);
        problems.check(self.external_url.is_empty() || is_plain, || {
            "notifications.external_url must be the URL of the REST API, such as https://ursa.example.com:5682".to_owned()
        });
        problems.check(self.receivers.len() <= MAX_RECEIVERS, || {
            format!("notifications.receivers may have at most {MAX_RECEIVERS} entries")
        });
        for (name, receiver) in &self.receivers {
            let is_name = (1..=63).contains(&name.len()) && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '_'));
            problems.check(is_name, || {
                format!("notifications.receivers: the name {name:?} must have 1 to 63 characters from a-z, 0-9, - and _")
            });
            for (key, list) in [
                ("meshes", &receiver.meshes),
                ("namespaces", &receiver.namespaces),
                ("services", &receiver.services),
            ] {
                problems.check(
                    list.iter().all(|one| !one.is_empty() && !one.contains(['*', ',', ' ', '/'])),
                    || format!("notifications.receivers.{name}.{key} must be a list of whole names, such as [a, b]"),
                );
            }
            let of_headers = outbound::headers(&receiver.headers).err().map(|why| format!("headers: {why}"));
            for problem in [receiver.url().err().map(str::to_owned), of_headers].into_iter().flatten() {
                problems.check(false, || format!("notifications.receivers.{name}.{problem}"));
            }
        }
    }

    /// Reads the files of each receiver, and sends nothing.
    pub(crate) fn check_files(&self) -> impl Iterator<Item = anyhow::Result<()>> {
        self.receivers.iter().map(|(name, receiver)| {
            Receiver::new(name, receiver, "")
                .map(drop)
                .with_context(|| format!("notifications.receivers.{name}"))
        })
    }

    /// Whether no receiver gets all alarms.
    pub(crate) fn lacks_receiver(&self) -> bool {
        !self.receivers.values().any(|receiver| receiver.selector().selects_all())
    }

    /// Returns the URL of the GUI. Without `external_url`, it is made from the certificate's first extra name, or from this node's address.
    pub(crate) fn gui_url(&self, names: &[String], api: SocketAddr) -> String {
        let base = match names.iter().find(|name| !name.contains(['*', ':'])) {
            _ if !self.external_url.is_empty() => self.external_url.trim().trim_end_matches('/').trim_end_matches("/gui").to_owned(),
            Some(name) => format!("https://{name}:{}", api.port()),
            None if api.ip().is_unspecified() => format!("https://{}:{}", ursa_plane::hostname(), api.port()),
            None => format!("https://{api}"),
        };
        base + "/gui/"
    }
}

impl ReceiverSettings {
    pub(super) fn selector(&self) -> Selector {
        Selector {
            meshes: self.meshes.clone(),
            namespaces: self.namespaces.clone(),
            services: self.services.clone(),
        }
    }

    /// Returns the URL to which notifications are posted. An error never quotes it.
    pub(super) fn url(&self) -> Result<Uri, &'static str> {
        const INVALID: &str = "url must begin with https:// or http://, and name a host";
        let url = web_url(self.url.expose()).ok_or(INVALID)?;
        if url.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err("url must have no user name: set headers.authorization");
        }
        if self.format == Format::Slack {
            return Ok(url);
        }
        let prefix = url.path().trim_end_matches('/').trim_end_matches(ALERTS_PATH);
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        let path = format!("{prefix}{ALERTS_PATH}{query}").parse().map_err(|_| INVALID)?;
        let mut parts = url.into_parts();
        parts.path_and_query = Some(path);
        Uri::from_parts(parts).map_err(|_| INVALID)
    }
}

fn web_url(text: &str) -> Option<Uri> {
    let url: Uri = text.trim().parse().ok()?;
    (matches!(url.scheme_str()?, "http" | "https") && !url.host()?.is_empty()).then_some(url)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn with(receiver: Value) -> NotificationsConfig {
        serde_json::from_value(json!({"receivers": {"pager": receiver}})).unwrap()
    }

    #[test]
    fn alertmanager_url_gets_the_api_path_once() {
        for (given, wanted) in [
            ("http://am:9093", "http://am:9093/api/v2/alerts"),
            ("HTTP://am:9093/\r\n", "http://am:9093/api/v2/alerts"),
            ("https://am/prefix/?tenant=a", "https://am/prefix/api/v2/alerts?tenant=a"),
            ("https://am/api/v2/alerts", "https://am/api/v2/alerts"),
        ] {
            let settings = with(json!({"type": "alertmanager", "url": given}));
            assert_eq!(settings.receivers["pager"].url().unwrap(), wanted);
        }
    }

    #[test]
    fn invalid_receiver_type_is_not_also_reported_as_missing() {
        let variables =
            [("TYPE", "teams"), ("URL", "http://chat")].map(|(key, value)| (format!("URSA_RECEIVERS__A__{key}"), value.to_owned()));
        let error = ursa_runtime::config::load_with_env::<NotificationsConfig>(None, variables, ())
            .unwrap_err()
            .to_string();
        assert!(error.contains("must be one of") && !error.contains("missing"), "{error}");
    }

    #[test]
    fn wrong_receiver_is_named_without_its_secrets() {
        for (url, header) in [("chat/hush", "a"), ("https://me:hush@chat", "a"), ("https://chat/hush", "hush\nb")] {
            let settings = with(json!({"type": "slack", "url": url, "headers": {"authorization": header}}));
            let mut problems = ConfigProblems::new();
            settings.validate(&mut problems);
            let shown = format!("{} {}", problems.into_result().unwrap_err(), json!(settings));
            assert!(
                shown.contains("notifications.receivers.pager.") && !shown.contains("hush"),
                "{shown}"
            );
        }
    }
}
