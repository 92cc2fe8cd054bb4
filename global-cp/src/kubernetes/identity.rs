//! The identity of this Pod, and the names of the installation's objects. The chart uses the same names; a test compares them.

use std::path::{Path, PathBuf};

use clap::Args;

/// The in-memory folder in which the containers of a Pod share files.
pub(super) const RUN_DIR: &str = "/run/ursa";
/// Port on which the Raft nodes talk to each other.
const PEERS: u16 = 5683;
/// Port of the REST API.
const API: u16 = 5682;
/// Port on which zone control planes connect to sync resources (KDS).
pub(super) const ZONE_SYNC: u16 = 5685;

/// One Pod of an installation: its name, namespace and folders.
#[derive(Args, Clone, Debug)]
pub(super) struct PodIdentity {
    /// Name of the installation; the prefix of its objects' names.
    #[arg(long)]
    pub(super) name: String,
    /// Name of this Pod.
    #[arg(long, env = "POD_NAME")]
    pub(super) pod: String,
    /// Namespace of this Pod.
    #[arg(long, env = "POD_NAMESPACE")]
    pub(super) namespace: String,
    /// The volume of this node.
    #[arg(long, value_name = "DIR", default_value = "/data")]
    pub(super) volume: PathBuf,
    /// Folder that the containers of this Pod share.
    #[arg(long, value_name = "DIR", default_value = RUN_DIR)]
    pub(super) run_dir: PathBuf,
}

impl PodIdentity {
    /// Name of the StatefulSet, which is also the name of the REST API's Service.
    pub(super) fn set(&self) -> String {
        format!("{}-global", self.name)
    }

    /// Name of the Service that zones connect to.
    pub(super) fn zone_sync_service(&self) -> String {
        format!("{}-global-kds", self.name)
    }

    /// Name of the Secret with the state that all Pods share.
    pub(super) fn group_secret(&self) -> String {
        format!("{}-cluster", self.name)
    }

    /// Name of the Secret with an administrator's token.
    pub(super) fn admin_secret(&self) -> String {
        format!("{}-admin-token", self.name)
    }

    /// Name of the Secret with the key-encryption key that the installation has made.
    pub(super) fn key_secret(&self) -> String {
        format!("{}-global-key", self.name)
    }

    /// Name of the Secret with the key of the backups.
    pub(super) fn backup_secret(&self) -> String {
        format!("{}-global-backup", self.name)
    }

    /// Name of the Secret with the address, CA and token that a zone needs to join.
    pub(super) fn join_secret(&self, zone: &str) -> String {
        format!("{}-join-{zone}", self.name)
    }

    /// Returns this Pod's ordinal in the StatefulSet, counted from 0, or `None` if the Pod is not in the StatefulSet.
    pub(super) fn ordinal(&self) -> Option<u64> {
        self.pod.strip_prefix(&self.set())?.strip_prefix('-')?.parse().ok()
    }

    /// Returns the `host:port` at which the other nodes reach a Pod's node. It omits the cluster domain, which differs between clusters: every Pod's
    /// DNS search list adds it.
    /// Source: <https://kubernetes.io/docs/concepts/services-networking/dns-pod-service/>
    pub(super) fn node_address(&self, ordinal: u64) -> String {
        format!("{}:{PEERS}", self.node_host(ordinal))
    }

    fn node_host(&self, ordinal: u64) -> String {
        let set = self.set();
        format!("{set}-{ordinal}.{set}-nodes.{}.svc", self.namespace)
    }

    /// Returns the ordinal of the Pod with this node address, or `None` if the address is not that of a Pod in the StatefulSet.
    pub(super) fn ordinal_at(&self, address: &str) -> Option<u64> {
        let (host, _) = address.split_once('.')?;
        let ordinal = host.strip_prefix(&self.set())?.strip_prefix('-')?.parse().ok()?;
        (self.node_address(ordinal) == address).then_some(ordinal)
    }

    /// The `host:port` of the REST API's Service, which reaches any ready node.
    pub(super) fn api(&self) -> String {
        format!("{}.{}.svc:{API}", self.set(), self.namespace)
    }

    /// Returns the host names under which a Pod's node is reachable inside the Kubernetes cluster.
    pub(super) fn names(&self, ordinal: u64) -> Vec<String> {
        let mut names = vec![self.node_host(ordinal)];
        for service in [self.set(), self.zone_sync_service()] {
            let namespace = &self.namespace;
            names.extend(["", &format!(".{namespace}"), &format!(".{namespace}.svc")].map(|rest| format!("{service}{rest}")));
            names.push(format!("{service}.{namespace}.svc.cluster.local"));
        }
        names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
        names
    }

    /// The node's data folder.
    pub(super) fn data_dir(&self) -> PathBuf {
        self.volume.join("node")
    }

    /// The folder to which this Pod's old data is moved when the Pod must join the Raft group as a new node.
    pub(super) fn former_dir(&self) -> PathBuf {
        self.volume.join("former-node")
    }

    /// Returns the path of a file in the folder that the Pod's containers share.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.run_dir.join(name)
    }

    /// Returns the path of the node's configuration file.
    pub(super) fn config(&self) -> PathBuf {
        self.file("config.yaml")
    }
}

/// Returns the path of the Unix socket on which `kubernetes keep` accepts requests from `kubernetes leave`.
pub(super) fn socket(run_dir: &Path) -> PathBuf {
    run_dir.join("keep.sock")
}

#[cfg(test)]
pub(super) fn pod(ordinal: u64) -> PodIdentity {
    PodIdentity {
        name: "ursa".into(),
        pod: format!("ursa-global-{ordinal}"),
        namespace: "system".into(),
        volume: "/data".into(),
        run_dir: RUN_DIR.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_address_maps_to_one_pod_ordinal() {
        let place = pod(2);
        assert_eq!(place.ordinal(), Some(2));
        let address = place.node_address(12);
        assert_eq!(address, "ursa-global-12.ursa-global-nodes.system.svc:5683");
        assert_eq!(place.ordinal_at(&address), Some(12));
        for other in [
            "ursa-global-1.ursa-global-nodes.other.svc:5683",
            "ursa-global-x.y:1",
            "10.0.0.1:5683",
            "a:1",
            "",
        ] {
            assert_eq!(place.ordinal_at(other), None, "{other}");
        }
        let stranger = PodIdentity {
            pod: "web-0".into(),
            ..place
        };
        assert_eq!(stranger.ordinal(), None);
    }

    /// Reads the chart's files as text, so it needs no Helm.
    #[test]
    fn helm_chart_uses_the_same_names_as_the_code() {
        let chart = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/charts/ursa-global/templates");
        let templates = ["_helpers.tpl", "services.yaml", "statefulset.yaml", "rbac.yaml"];
        let text: String = templates
            .iter()
            .map(|name| std::fs::read_to_string(chart.join(name)).unwrap())
            .collect();
        assert!(text.contains("{{- define \"set\" -}}{{ .Release.Name }}-global{{- end -}}"));
        let text = text
            .replace("{{ include \"set\" . }}", "ursa-global")
            .replace("(printf \"%s-", "(ursa-");
        let place = pod(0);
        for wanted in [
            format!("({}-nodes\" .Release.Name)", place.set()),
            format!("serviceName: {}-nodes\n", place.set()),
            format!("resourceNames: [{}, {}] }}", place.set(), place.zone_sync_service()),
            format!("({}\" .Release.Name)", place.group_secret()),
            format!("({}\" .Release.Name)", place.admin_secret()),
            format!("({}\" .Release.Name)", place.key_secret()),
            format!("({}\" .Release.Name)", place.backup_secret()),
            format!("({}\" $.Release.Name .)", place.join_secret("%s")),
            format!("mountPath: {RUN_DIR} }}"),
            format!("args: [run, --config, {}]", place.config().display()),
        ] {
            assert!(text.contains(&wanted), "{wanted}");
        }
    }
}
