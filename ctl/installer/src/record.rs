//! The record of what is installed on this machine: `/var/lib/ursa/install.json`. Repeated commands, `upgrade` and `uninstall` read it.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::files::{CREDENTIALS, PROXY_STATE, Reader, STATE, replace};
use crate::plane::{LocalClient, Plane, Ports};
use crate::stop::{InstallError, Result};

const FILE: &str = "install.json";
const MAX_BYTES: u64 = 4 * 1024 * 1024;

/// One service with a sidecar.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Workload {
    pub name: String,
    pub mesh: String,
    /// The ports on which the service listens.
    pub ports: Vec<u16>,
    /// The protocol that the service uses on its ports.
    pub protocol: String,
    /// The sidecar's index on this machine, which determines its ports.
    pub slot: u16,
    pub redirection: Redirection,
}

/// The source of the rules that redirect traffic to a sidecar.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Redirection {
    /// The installer generates them from the ports of all workloads.
    #[default]
    Generated,
    /// The sidecar was taken over, and keeps the settings that its operator has chosen.
    Kept,
    /// The sidecar was taken over, and has no rules.
    Absent,
}

impl Workload {
    pub(crate) fn is_taken_over(&self) -> bool {
        self.redirection != Redirection::Generated
    }

    pub(crate) fn unit(&self) -> String {
        format!("ursa-sidecar@{}.service", self.name)
    }

    pub(crate) fn token_file(&self) -> String {
        format!("{CREDENTIALS}/workload-{}.token", self.name)
    }

    /// The readiness port of the workload's sidecar. The ingress uses 9902.
    pub(crate) fn readiness_port(&self) -> u16 {
        9910 + self.slot
    }

    /// The ports to which inbound and outbound traffic is redirected for this sidecar. The machine's first sidecar has the default ports,
    /// 15006 and 15001.
    pub(crate) fn redirect_ports(&self) -> (u16, u16) {
        let step = 1000 * self.slot;
        (15006 + step, 15001 + step)
    }

    /// The sidecar's working folder.
    pub(crate) fn work_dir(&self) -> PathBuf {
        Path::new("/run/ursa").join(&self.name)
    }

    /// The folder with the sidecar's stored configuration.
    pub(crate) fn state_dir(&self) -> String {
        format!("{PROXY_STATE}/{}", self.name)
    }

    /// The port of the sidecar's DNS resolver.
    pub(crate) fn resolver_port(&self) -> u16 {
        15053 + 1000 * self.slot
    }
}

/// Maximum number of sidecars per machine. With more sidecars, their port numbers would reach the kernel's ephemeral port range.
pub(crate) const MAX_WORKLOADS: u16 = 16;

/// The settings of the scheduled backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Schedule {
    pub recipients: Vec<String>,
    pub hours: u64,
    pub keep: u32,
    pub dir: PathBuf,
}

/// This machine's role and settings in the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// A random id by which the control plane recognizes this machine when it retries the enrolment.
    pub installation: String,
    /// The id of the token that enrolled this machine.
    pub enrolment: String,
    /// URLs of the control plane that enrolled this machine.
    pub entrance: Vec<String>,
    /// The name of this machine's zone. Empty if the machine is not a zone.
    pub zone: String,
    /// Whether this machine is a node of a global control plane.
    pub is_global: bool,
    /// The address at which other machines reach this one.
    pub address: String,
    /// The public host name of a global control plane, if it has one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub advertised: String,
    /// The zone that relays traffic to this zone, if other zones cannot connect to this zone directly. Empty otherwise.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub relay: String,
    /// The addresses at which this zone connects to its global control plane.
    pub global: Vec<String>,
    /// URLs of the zone control plane that this machine's proxies connect to.
    pub control_planes: Vec<String>,
    /// This machine's node id in its control plane, or 0 if the control plane is a single standalone node.
    pub node: u64,
    /// The known addresses of the nodes, by node id.
    pub members: BTreeMap<u64, String>,
    pub workloads: Vec<Workload>,
    /// Whether the machine was installed with `--production`, so that no zone may share it with a global control plane.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_production: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backups: Option<Schedule>,
    /// Whether `ursactl vm backup --off` has ended the backups.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub declines_backups: bool,
}

impl Record {
    pub(crate) fn read() -> Result<Self> {
        Self::read_from(Path::new(STATE))
    }

    fn read_from(folder: &Path) -> Result<Self> {
        let path = folder.join(FILE);
        match ursa_runtime::fs::read_bounded(&path, MAX_BYTES) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).map_err(|error| InstallError::refused(format!("{} cannot be read: {error}", path.display())))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(InstallError::refused(format!("cannot read {}: {error}", path.display()))),
        }
    }

    pub(crate) fn write(&self) -> Result<()> {
        let failed = |error: std::io::Error| InstallError::because(format_args!("cannot write {STATE}/{FILE}"), &error);
        ursa_runtime::fs::create_dir(Path::new(STATE), 0o755).map_err(failed)?;
        let text = serde_json::to_string_pretty(self).map_err(|error| InstallError::because("cannot write what was installed", &error))?;
        replace(&Path::new(STATE).join(FILE), text.as_bytes(), Reader::Root.mode(), 0, 0).map_err(failed)
    }

    pub(crate) fn is_zone(&self) -> bool {
        !self.zone.is_empty()
    }

    /// The control planes on this machine, the global one first.
    pub(crate) fn planes(&self) -> impl DoubleEndedIterator<Item = Plane> + use<> {
        [self.is_global.then_some(Plane::Global), self.is_zone().then_some(Plane::Zone)]
            .into_iter()
            .flatten()
    }

    /// The control plane that `node`, `members` and `backups` belong to, or `None` if the machine runs only sidecars.
    pub(crate) fn plane(&self) -> Option<Plane> {
        self.planes().next()
    }

    /// This machine's node id in a control plane, or 0 if it is the only node. A zone beside the global control plane has only one.
    pub(crate) fn node_in(&self, plane: Plane) -> u64 {
        if self.is_global && plane == Plane::Zone { 0 } else { self.node }
    }

    pub(crate) fn ports(&self, plane: Plane) -> Ports {
        if self.is_global && plane == Plane::Zone {
            Ports::BESIDE_GLOBAL
        } else {
            Ports::USUAL
        }
    }

    /// Returns an administrator's client for a control plane of this machine.
    pub(crate) fn client(&self, plane: Plane) -> Result<LocalClient> {
        LocalClient::of(plane, self.ports(plane))
    }

    /// The hosts of the control plane's nodes, this machine first. IPv6 addresses have brackets.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let bracketed = |host: &str| match host.contains(':') {
            true => format!("[{host}]"),
            false => host.to_owned(),
        };
        let members = self
            .members
            .values()
            .filter_map(|member| Some(member.rsplit_once(':')?.0.to_owned()));
        let mut hosts = Vec::new();
        for host in [bracketed(&self.advertised), bracketed(&self.address)].into_iter().chain(members) {
            if !host.is_empty() && !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        hosts
    }

    /// Whether the machine's traffic is redirected to a sidecar.
    pub(crate) fn is_redirected(&self) -> bool {
        self.workloads.iter().any(|workload| workload.redirection != Redirection::Absent)
    }

    pub(crate) fn workload(&self, name: &str) -> Option<&Workload> {
        self.workloads.iter().find(|workload| workload.name == name)
    }

    /// Returns the lowest sidecar index (`slot`) that is not in use on this machine.
    pub(crate) fn free_slot(&self) -> Option<u16> {
        (0..MAX_WORKLOADS).find(|slot| self.workloads.iter().all(|workload| workload.slot != *slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_install_record_is_default_and_corrupt_one_fails() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(Record::read_from(folder.path()), Ok(Record::default()));
        std::fs::write(folder.path().join(FILE), r#"{"zone": "east", "of_a_later_version": 1}"#).unwrap();
        assert!(Record::read_from(folder.path()).unwrap().is_zone());
        std::fs::write(folder.path().join(FILE), "{").unwrap();
        assert!(Record::read_from(folder.path()).is_err());
    }

    #[test]
    fn host_list_has_each_node_once() {
        let record = Record {
            address: "fd00::5".to_owned(),
            members: BTreeMap::from([(1, "10.0.0.1:5683".to_owned()), (2, "[fd00::5]:5683".to_owned())]),
            ..Record::default()
        };
        assert_eq!(record.hosts(), ["[fd00::5]", "10.0.0.1"]);
    }

    #[test]
    fn sidecars_have_ports_of_their_own() {
        let workload = |slot| Workload {
            slot,
            ..Workload::default()
        };
        let record = Record {
            workloads: vec![workload(0), workload(2)],
            ..Record::default()
        };
        assert_eq!(record.free_slot(), Some(1));
        assert_eq!(workload(0).redirect_ports(), (15006, 15001));
        let last = workload(MAX_WORKLOADS - 1);
        assert_eq!((last.redirect_ports(), last.readiness_port()), ((30006, 30001), 9925));
    }
}
