//! Finds targets of Ursa for the ports that permissions of Kuma select.
//!
//! A tag is a label in Ursa only if all inbounds of the proxy have it. So a target with labels selects no port too many, but it misses the
//! ports of a proxy with several services. Each of those ports needs a target of its own.
use ursa_model::kuma_tags::SERVICE;
use ursa_model::{Labels, labels};

use super::before::KumaAccess;
use super::callers::implied_tags;
use super::index::Set;
use super::permission::{ANY, Permission};
use super::ports::{Port, pod_targets, value};
use crate::mesh::PolicyTarget;

fn is_label(key: &str, value: &str) -> bool {
    labels::is_qualified_name(key) && (labels::is_label_value(value) || key == labels::DISPLAY_NAME)
}

/// Whether a proxy of Ursa has this tag of Kuma as a label.
fn keeps_tag(key: &str, value: &str) -> bool {
    is_label(key, value) && (!key.contains("kuma.io/") || [SERVICE, labels::ZONE, labels::K8S_NAMESPACE].contains(&key))
}

/// Whether this label of a Dataplane means the same in Ursa.
fn keeps_label(key: &str, value: &str) -> bool {
    is_label(key, value) && ![SERVICE, labels::PROXY_TYPE].contains(&key)
}

/// Returns the targets that select what a permission selects, also among proxies that start later. There are none if labels cannot say that.
pub(super) fn general(before: &KumaAccess<'_>, permission: &Permission<'_>) -> Vec<PolicyTarget> {
    let mut tags = permission.tags.clone();
    let of_pods = tags.get(SERVICE).and_then(|service| pod_targets(before.mesh, service));
    if of_pods.is_some() {
        tags.remove(SERVICE);
    }
    if !tags.iter().all(|(key, value)| keeps_tag(key, value)) || !permission.labels.iter().all(|(key, value)| keeps_label(key, value)) {
        return Vec::new();
    }
    let mut targets = of_pods.unwrap_or_else(|| {
        vec![PolicyTarget {
            labels: Labels::new(),
            section: permission.section.clone(),
        }]
    });
    targets.retain_mut(|target| {
        let mut conditions = tags.iter().chain(&permission.labels);
        conditions.all(|(key, value)| target.labels.insert(key.clone(), value.clone()).is_none_or(|other| other == *value))
    });
    targets
}

/// Returns the target for the proxies that `target` misses because they have several services. It selects more than those.
///
/// On a machine, the inbounds of such a proxy may also differ in any tag that `permission` names.
pub(super) fn with_several_services(before: &KumaAccess<'_>, permission: &Permission<'_>, target: &PolicyTarget) -> Option<PolicyTarget> {
    let service = value(&target.labels, SERVICE);
    let mut labels = target.labels.clone();
    labels.extend(implied_tags(service).remove_entry(labels::K8S_NAMESPACE));
    let may_be_machine = before.ports.has_machines || (before.mesh.proxies.is_empty() && !permission.old.is_object);
    if may_be_machine && target.section.is_none() && !labels.contains_key(labels::K8S_NAMESPACE) {
        labels.retain(|key, _| key == labels::ZONE || !permission.tags.contains_key(key));
    }
    if service.is_empty() && labels == target.labels {
        return None;
    }
    labels.insert(SERVICE.to_owned(), String::new());
    Some(PolicyTarget { labels, section: None })
}

/// Collects the labels that tell one port from others.
struct PortTarget<'a> {
    port: &'a Port,
    labels: Labels,
    /// Whether labels are not enough, so that the target must name the workload and the section.
    needs_section: bool,
}

impl PortTarget<'_> {
    fn add_tag(&mut self, key: &str) {
        let label = value(&self.port.labels, key);
        // A machine also lacks a label if its services differ in that tag.
        if label.is_empty() && key != SERVICE && !self.port.labels.contains_key(labels::K8S_NAMESPACE) {
            self.add_tag(SERVICE);
        }
        // A Service's selector and port stand for its tag.
        if key == SERVICE && self.port.proxy.is_some() && implied_tags(self.port.service()).contains_key(labels::K8S_NAMESPACE) {
            self.needs_section = true;
            return;
        }
        self.add(
            key,
            keeps_tag(key, label),
            self.port.inbounds.iter().all(|tags| value(tags, key) == label),
        );
    }

    fn add_label(&mut self, key: &str) {
        let label = value(&self.port.labels, key);
        self.add(key, keeps_label(key, label), value(&self.port.old_labels, key) == label);
    }

    fn add(&mut self, key: &str, is_kept: bool, is_equal: bool) {
        self.needs_section |= !is_kept || !is_equal;
        if is_kept {
            self.labels.insert(key.to_owned(), value(&self.port.labels, key).to_owned());
        }
    }
}

/// Returns targets for one port, from the widest to the narrowest. They select only ports that all permissions in `inside` select, and none
/// in `outside`, as far as labels can say that. The caller must check them against the other known ports.
pub(super) fn of_port(before: &KumaAccess<'_>, place: usize, inside: &[usize], mut outside: Set) -> Vec<PolicyTarget> {
    let port = &before.ports.all[place];
    let mut target = PortTarget {
        port,
        labels: Labels::new(),
        needs_section: false,
    };
    let first_tag = |key: &str| port.inbounds.first().map_or("", |tags| value(tags, key));
    for permission in inside.iter().map(|place| &before.permissions[*place]) {
        for key in permission.tags.keys() {
            target.add_tag(key);
            outside &= before.conditions.compatible(key, first_tag(key));
        }
        for key in permission.labels.keys() {
            target.add_label(key);
            outside &= before.conditions.compatible(key, value(&port.old_labels, key));
        }
        target.needs_section |= permission.section.is_some();
    }
    while let Some(other) = outside.minimum() {
        outside.set(other, false);
        let other = &before.permissions[other];
        let lacks = |(key, wanted): &(&String, &String)| {
            if *wanted == ANY {
                first_tag(key).is_empty()
            } else {
                first_tag(key) != *wanted
            }
        };
        if let Some((key, _)) = other.tags.iter().filter(lacks).min_by_key(|(key, _)| *key != SERVICE) {
            target.add_tag(key);
            outside &= before.conditions.compatible(key, first_tag(key));
        } else if let Some((key, _)) = other.labels.iter().find(|(key, wanted)| value(&port.old_labels, key) != *wanted) {
            target.add_label(key);
            outside &= before.conditions.compatible(key, value(&port.old_labels, key));
        } else {
            target.needs_section = true;
        }
    }
    let PortTarget {
        mut labels, needs_section, ..
    } = target;
    // Every proxy has a zone, even if its file names none. A proxy that the input lacks may have any label.
    if labels
        .iter()
        .any(|(key, value)| value.is_empty() && (key == labels::ZONE || port.proxy.is_none()))
    {
        return Vec::new();
    }
    let mut targets = Vec::from_iter((!needs_section).then(|| PolicyTarget {
        labels: labels.clone(),
        section: None,
    }));
    if port.proxy.is_none() {
        return targets;
    }
    let own = |key: &str| (key.to_owned(), value(&port.labels, key).to_owned());
    let steps: Vec<Labels> = match pod_targets(before.mesh, port.service()) {
        Some(all) => Vec::from_iter(
            all.into_iter()
                .find(|target| before.ports.in_ursa(target).contains(place))
                .map(|target| target.labels),
        ),
        None => vec![[own(labels::WORKLOAD), own(SERVICE)].into(), [own(labels::DISPLAY_NAME)].into()],
    };
    for step in steps {
        labels.extend(step);
        targets.push(PolicyTarget {
            labels: labels.clone(),
            section: Some(port.section.clone()),
        });
    }
    targets
}
