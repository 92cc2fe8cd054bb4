//! Runs `helm` with the charts that are built into this program.
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use serde::Deserialize;
use serde_json::{Map, Value};
use ursa_ctl_client::error::{Error, Result};

use self::values::ChartValues;
use super::kubectl::{Cluster, Object, decode};
use super::waiting::{require, until};

pub(crate) mod values;

/// The files of `deploy/charts`, by their paths below it.
const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/charts.rs"));
pub(crate) const GLOBAL: &str = "ursa-global";
pub(crate) const ZONE: &str = "ursa-zone";
/// The namespace of new releases.
pub(crate) const NAMESPACE: &str = "ursa-system";
/// The version of the built-in charts.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The label of the records in which Helm keeps this program's revisions. Its value is [`mark`].
const INSTALLER: &str = "installer";
const UPGRADE: &[&str] = &["upgrade", "--install", "--reset-values"];
/// Maximum time to wait for another operation of Helm. Those of this program are shorter, because they do not wait for Pods.
const OPERATION: Duration = Duration::from_secs(30);

/// Returns the value of [`INSTALLER`] for a revision. It has the number, because Helm copies a record's labels into later revisions, also
/// those of other people. Source: `mergeCustomLabels` in Helm's `pkg/action/upgrade.go`.
fn mark(revision: u32) -> String {
    format!("ursactl-{revision}")
}

/// Returns the text of a built-in file. The build of a release names the registry of its images, as in its packaged charts.
fn content(bytes: &[u8]) -> String {
    let registry = option_env!("URSACTL_DEFAULT_REGISTRY").unwrap_or("localhost/");
    String::from_utf8_lossy(bytes).replace("repository: localhost/", &format!("repository: {registry}"))
}

/// Returns the default values of a built-in chart.
pub(crate) fn defaults(chart: &str) -> Value {
    let file = FILES.iter().find(|(path, _)| path.strip_suffix("/values.yaml") == Some(chart));
    let values = file.and_then(|(_, bytes)| ursa_runtime::document::from_yaml(&content(bytes)).ok());
    values.unwrap_or_default()
}

/// Returns the first two numbers of a version, such as `v1.30.2-eks`.
pub(crate) fn major_minor(version: &str) -> (u32, u32) {
    let mut numbers = version
        .split(|c: char| !c.is_ascii_digit())
        .filter_map(|number| number.parse().ok());
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

fn helm(cluster: &Cluster, arguments: &[&str], input: &str) -> Result<String> {
    cluster.run("helm", &[&["--kube-context", cluster.context.as_str()], arguments].concat(), input)
}

/// A release in the output of `helm list`.
#[derive(Deserialize)]
struct ListedRelease {
    name: String,
    namespace: String,
    revision: String,
    status: String,
    chart: String,
    app_version: String,
}

/// The output of `helm upgrade`.
#[derive(Deserialize)]
struct RenderedRelease {
    config: Option<Map<String, Value>>,
}

/// A Helm release of one of Ursa's charts, installed or planned.
#[derive(Clone, Debug)]
pub(crate) struct Release {
    pub cluster: Cluster,
    pub chart: &'static str,
    pub name: String,
    pub namespace: String,
    pub version: String,
    /// Helm's status, such as `deployed`. It is empty if the release is only planned.
    pub status: String,
    /// The number of the newest revision, or 0 if the release is only planned.
    pub revision: u32,
    /// The values that differ from the chart's defaults.
    pub values: Value,
}

impl Release {
    pub(crate) fn planned(cluster: &Cluster, chart: &'static str, name: &str, values: Value) -> Self {
        Self {
            cluster: cluster.clone(),
            chart,
            name: name.to_owned(),
            namespace: NAMESPACE.to_owned(),
            version: VERSION.to_owned(),
            status: String::new(),
            revision: 0,
            values,
        }
    }

    /// Finds the cluster's release of a chart, whoever has installed it.
    pub(crate) fn find(cluster: &Cluster, chart: &'static str) -> Result<Option<Self>> {
        let list = "list --all-namespaces --deployed --failed --pending --uninstalling --max=100000 --output=json";
        let all: Vec<ListedRelease> = decode(&helm(cluster, &Vec::from_iter(list.split(' ')), "")?)?;
        let mut found = all.into_iter().filter(|one| one.chart.starts_with(&format!("{chart}-")));
        let Some(first) = found.next() else { return Ok(None) };
        if found.next().is_some() {
            let context = &cluster.context;
            return Err(Error::failed(format!(
                "{context} has several releases of {chart}: manage them with Helm"
            )));
        }
        let mut release = Self {
            namespace: first.namespace,
            version: first.app_version,
            status: first.status,
            revision: decode(&first.revision)?,
            ..Self::planned(cluster, chart, &first.name, Value::Null)
        };
        release.values = release.read_values("--all=false")?;
        Ok(Some(release))
    }

    /// Like [`Self::find`], before a call of [`Self::install`]. It fails while somebody else's operation locks the release. It also keeps
    /// the images in their registry, which may be the default of another build of this program.
    pub(crate) fn find_to_change(cluster: &Cluster, chart: &'static str) -> Result<Option<Self>> {
        let mut found = Self::find(cluster, chart)?;
        if found.as_ref().is_some_and(Self::is_locked) {
            // After the wait, the record says whether the operation was interrupted.
            let _ = until(&format!("Helm in {}", cluster.context), OPERATION, || {
                found = Self::find(cluster, chart)?;
                require(!found.as_ref().is_some_and(Self::is_locked), "another operation is not complete")
            });
        }
        let Some(mut release) = found else { return Ok(None) };
        if release.is_locked() {
            release.require_own_lock(cluster.find(&release.namespace, &release.record())?.as_ref())?;
        }
        release.keep_repositories(&release.read_values("--all")?)?;
        Ok(Some(release))
    }

    fn read_values(&self, flag: &str) -> Result<Value> {
        let revision = format!("--revision={}", self.revision);
        let values: Option<Map<String, Value>> = decode(&self.helm(&["get", "values", &self.name, flag, &revision, "--output=json"], "")?)?;
        Ok(values.unwrap_or_default().into())
    }

    /// Adds those repositories of the installed chart's values that differ from the built-in defaults.
    fn keep_repositories(&mut self, installed: &Value) -> Result<()> {
        for (key, image) in self.chart_values()?.images() {
            let key = format!("{key}.repository");
            if let Some(repository) = values::get(installed, &key).filter(|installed| **installed != image.repository) {
                values::set(&mut self.values, &key, repository.clone());
            }
        }
        Ok(())
    }

    /// Whether an operation has begun and not ended. Helm refuses all others while the record of that revision exists.
    fn is_locked(&self) -> bool {
        self.status.starts_with("pending-")
    }

    /// Returns the name of the Secret in which Helm keeps the newest revision.
    fn record(&self) -> String {
        format!("sh.helm.release.v1.{}.v{}", self.name, self.revision)
    }

    /// Fails unless this program has begun the operation of `record`.
    fn require_own_lock(&self, record: Option<&Secret>) -> Result<()> {
        require(
            record.is_some_and(|record| record.label(INSTALLER) == mark(self.revision)),
            format!(
                "somebody runs Helm for {} ({}): wait for it. If Helm was interrupted, remove its lock: kubectl --context {} -n {} delete secret {}",
                self.title(),
                self.status,
                self.cluster.context,
                self.namespace,
                self.record()
            ),
        )
    }

    fn helm(&self, arguments: &[&str], input: &str) -> Result<String> {
        helm(
            &self.cluster,
            &[&["--namespace", self.namespace.as_str()], arguments].concat(),
            input,
        )
    }

    pub(crate) fn exists(&self) -> bool {
        !self.status.is_empty()
    }

    /// Returns the release's values, with the defaults of the built-in chart.
    pub(crate) fn chart_values(&self) -> Result<ChartValues> {
        let mut all = defaults(self.chart);
        values::merge(&mut all, &self.values);
        ChartValues::deserialize(&all).map_err(|error| Error::failed(format!("cannot read the values of {}: {error}", self.title())))
    }

    /// Returns the name of the zone that a release of the zone's chart runs.
    pub(crate) fn zone(&self) -> &str {
        values::get(&self.values, "controlPlane.zone")
            .and_then(Value::as_str)
            .unwrap_or_default()
    }

    /// Returns the word that limits the flag `--set` to this release.
    pub(crate) fn place(&self) -> &str {
        if self.chart == GLOBAL { "global" } else { self.zone() }
    }

    /// Names the release in a message, such as "zone east in one".
    pub(crate) fn title(&self) -> String {
        match self.chart {
            GLOBAL => format!("the global control plane in {}", self.cluster.context),
            _ => format!("zone {} in {}", self.zone(), self.cluster.context),
        }
    }

    /// Whether the release is a zone that shares its cluster with Kuma.
    pub(crate) fn is_beside_kuma(&self) -> bool {
        values::get(&self.values, "besideKuma") == Some(&Value::Bool(true))
    }

    /// Returns the label selector of the release's objects.
    pub(crate) fn selector(&self) -> String {
        format!("app.kubernetes.io/instance={}", self.name)
    }

    /// Lets Helm put its flags `--set` and `--values` over the values, and check the result against the chart and the cluster.
    pub(crate) fn merged_values(&self, flags: &[String]) -> Result<Value> {
        let flags = flags.iter().map(String::as_str).chain(["--dry-run=server", "--output=json"]);
        // A lock also stops a dry run of `helm upgrade`. A dry run of `helm install` reads no record.
        let verb = if self.is_locked() { &["install"][..] } else { UPGRADE };
        let rendered: RenderedRelease = decode(&self.helm_with_chart(verb, &Vec::from_iter(flags))?)?;
        Ok(rendered.config.unwrap_or_default().into())
    }

    /// Installs the release, or gives it its values and the built-in chart. It does not wait for Pods.
    pub(crate) fn install(&self) -> Result<()> {
        let now = Self::find(&self.cluster, self.chart)?;
        require(
            now.map_or(0, |now| now.revision) == self.revision,
            format!("somebody has changed {} meanwhile: run the command again", self.title()),
        )?;
        let mut revision = self.revision.saturating_add(1);
        if self.is_locked() {
            revision = self.revision;
            let own = format!("owner=helm,name={},version={revision},status={}", self.name, self.status);
            let selector = format!("--selector={own},{INSTALLER}={}", mark(revision));
            self.cluster.delete(&self.namespace, &["secrets", &selector])?;
        }
        self.helm_with_chart(UPGRADE, &[&format!("--labels={INSTALLER}={}", mark(revision))])
            .map(drop)
    }

    fn helm_with_chart(&self, verb: &[&str], flags: &[&str]) -> Result<String> {
        if self.version != VERSION {
            return Err(Error::failed(format!(
                "{} has {} {}, and this ursactl has the charts of {VERSION}: use the ursactl of that version, or upgrade with `ursactl upgrade clusters`",
                self.cluster.context, self.chart, self.version
            )));
        }
        let folder = unpack().map_err(|error| Error::failed(format!("cannot write the charts to a temporary folder: {error}")))?;
        let chart = folder.path().join(self.chart).display().to_string();
        self.helm(
            &[verb, &[self.name.as_str(), &chart, "--values=-"], flags].concat(),
            &self.values.to_string(),
        )
    }

    pub(crate) fn uninstall(&self) -> Result<()> {
        self.helm(&["uninstall", &self.name], "").map(drop)
    }
}

/// Writes the charts to a folder in which no other user can change them, whatever the umask.
fn unpack() -> std::io::Result<tempfile::TempDir> {
    let folder = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o700)).tempdir()?;
    for (name, bytes) in FILES {
        let path = folder.path().join(name);
        path.parent().map(fs::create_dir_all).transpose()?;
        fs::write(path, content(bytes))?;
    }
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn folder_of_the_charts_is_private() {
        let folder = unpack().unwrap();
        assert_eq!(folder.path().metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }

    fn release(chart: &'static str, values: Value) -> Release {
        Release::planned(&Cluster { context: "one".into() }, chart, "east", values)
    }

    #[test]
    fn helm_lock_is_ours_only_if_labelled_with_its_revision() {
        let locked = Release {
            revision: 3,
            ..release(ZONE, json!({}))
        };
        let judge = |label: &str| {
            let record = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"labels": {INSTALLER: label}}});
            locked.require_own_lock(Some(&serde_json::from_value(record).unwrap()))
        };
        assert!(judge("ursactl-3").is_ok());
        for refusal in [judge("ursactl-2"), judge("ursactl"), locked.require_own_lock(None)] {
            let refusal = refusal.unwrap_err().to_string();
            assert!(
                refusal.ends_with("kubectl --context one -n ursa-system delete secret sh.helm.release.v1.east.v3"),
                "{refusal}"
            );
        }
    }

    #[test]
    fn only_non_default_image_repositories_are_kept_in_values() {
        let mut zone = release(ZONE, json!({}));
        zone.keep_repositories(&defaults(ZONE)).unwrap();
        assert_eq!(zone.values, json!({}));
        let other = json!({"image": {"repository": "other/ursa"}, "dataPlane": {"image": {"repository": "other/ursa-proxy"}}});
        zone.keep_repositories(&other).unwrap();
        assert_eq!(zone.values, other);
    }

    #[test]
    fn chart_values_have_the_defaults_unless_null_removes_them() {
        let global = release(GLOBAL, json!({"kds": {"service": {"type": null}}, "storage": {"class": "gp2"}}));
        let global = global.chart_values().unwrap();
        assert_eq!((&*global.kds.service.kind, global.kds.service.port), ("", 5685));
        assert_eq!(
            (&*global.storage.class, &*global.storage.size, global.images().count()),
            ("gp2", "10Gi", 1)
        );
        let zone = release(ZONE, json!({"image": {"repository": "r", "digest": "sha256:1"}}))
            .chart_values()
            .unwrap();
        assert_eq!((&*zone.image.reference("1.2.3"), zone.ingress.enabled), ("r:1.2.3@sha256:1", true));
    }
}
