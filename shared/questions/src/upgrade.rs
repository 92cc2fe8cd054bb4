//! The orders with which a rollout gives proxies a new version, and their answers. An order names no program and no image: a machine
//! switches to the bundle that its administrator has staged, and a Pod gets the image that its zone injects.
//!
//! A *unit* is what restarts as one: a machine, which is named by its address, or a Kubernetes workload, as `namespace/name`. Each order
//! may be repeated, and its answer is the unit's state.

use std::{collections::BTreeMap, fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use ursa_model::{Labels, Resource, labels::K8S_NAMESPACE};

/// Maximum length of a workload's name in a unit. Kubernetes shortens a longer name, and its hash, in the names of Pods.
const MAX_WORKLOAD: usize = 46;

/// An order to a machine or a Kubernetes workload during an upgrade of proxies. The number identifies the rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProxyUpgradeCommand {
    /// Change nothing.
    Look,
    Upgrade(u64),
    /// Undo what this rollout has done. Only machines can.
    GoBack(u64),
}

/// Writes the order as a machine's installer reads it.
impl fmt::Display for ProxyUpgradeCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Look => f.write_str("look"),
            Self::Upgrade(rollout) => write!(f, "upgrade={rollout}"),
            Self::GoBack(rollout) => write!(f, "back={rollout}"),
        }
    }
}

impl FromStr for ProxyUpgradeCommand {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text.split_once('=').map(|(verb, rollout)| (verb, rollout.parse())) {
            None if text == "look" => Ok(Self::Look),
            Some(("upgrade", Ok(rollout))) => Ok(Self::Upgrade(rollout)),
            Some(("back", Ok(rollout))) => Ok(Self::GoBack(rollout)),
            _ => Err(()),
        }
    }
}

/// How far a machine or a workload is with an upgrade of its proxies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum UpgradeState {
    /// It can switch to this version or image.
    Outdated(String),
    /// It is switching, and has come this far.
    Busy(String),
    /// It cannot switch now, for this reason.
    Blocked(String),
    /// The new version does not work there, for this reason.
    Failed(String),
    /// The machine has no staged bundle. Its sidecars run this version.
    Unstaged(String),
    /// Nothing is left to do.
    Done,
}

/// The states of a zone's machines and workloads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct ZoneUpgrade {
    pub zone: String,
    /// The key is a machine's address, or a Kubernetes workload as `namespace/name`.
    pub units: BTreeMap<String, UpgradeState>,
}

/// Returns the unit of a proxy.
pub fn unit_of(dataplane: &Resource) -> String {
    match dataplane.label(K8S_NAMESPACE).filter(|namespace| !namespace.is_empty()) {
        Some(namespace) => unit_of_pod(namespace, dataplane.display_name(), &dataplane.labels),
        None => dataplane.spec["networking"]["address"].as_str().unwrap_or_default().to_owned(),
    }
}

/// Returns the unit of a Pod. It is the same for all Pods of a Deployment, StatefulSet or DaemonSet, before and after a restart.
pub fn unit_of_pod(namespace: &str, name: &str, labels: &Labels) -> String {
    let workload = match labels.get("pod-template-hash") {
        Some(hash) => name.rsplit_once(&format!("-{hash}-")),
        None if labels.contains_key("controller-revision-hash") => name.rsplit_once('-').filter(|(start, _)| start.len() < MAX_WORKLOAD),
        None => return format!("{namespace}/{name}"),
    };
    let workload = workload.map_or(name, |(workload, _)| workload);
    format!("{namespace}/{}", workload.get(..MAX_WORKLOAD).unwrap_or(workload))
}

pub fn is_machine(unit: &str) -> bool {
    !unit.contains('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_unit_is_stable_when_pods_are_replaced() {
        let of = |name: &str, label: &str, hash: &str| unit_of_pod("shop", name, &Labels::from([(label.to_owned(), hash.to_owned())]));
        assert_eq!(of("web-api-5d9f8c7b6-x2k4q", "pod-template-hash", "5d9f8c7b6"), "shop/web-api");
        assert_eq!(of("db-11", "controller-revision-hash", "db-5d9f8"), "shop/db");
        assert_eq!(of("by-hand", "app", "web"), "shop/by-hand");
        for length in 40..70 {
            // Kubernetes keeps 58 bytes of the generated name's start.
            let pod = |hash: &str| {
                let start = format!("{}-{hash}-", "w".repeat(length));
                of(&format!("{}x2k4q", &start[..start.len().min(58)]), "pod-template-hash", hash)
            };
            assert_eq!(pod("5d9f8c7b6d"), pod("77f8c6"), "{length}");
        }
    }

    #[test]
    fn upgrade_orders_round_trip_as_text() {
        for order in [
            ProxyUpgradeCommand::Look,
            ProxyUpgradeCommand::Upgrade(7),
            ProxyUpgradeCommand::GoBack(u64::MAX),
        ] {
            assert_eq!(order.to_string().parse(), Ok(order));
        }
        assert!(
            ["", "upgrade", "upgrade=/tmp/x", "look=1"]
                .iter()
                .all(|text| text.parse::<ProxyUpgradeCommand>().is_err())
        );
    }
}
