//! Computes who may call each port in Ursa. It reads the written permissions, and selects them with the code that a zone uses.
use std::sync::Arc;

use serde::Deserialize;
use serde_json::json;
use ursa_model::kind::dataplane::Dataplane;
use ursa_model::kind::mesh_traffic_permission::PermissionConf;
use ursa_model::{Kind, Labels, Resource, ResourceKey};
use ursa_policy::{ParsedPolicy, ParsedResource, selects};

use super::before::KumaAccess;
use super::egress::{self, External};
use super::index::{Set, without};
use crate::mesh::PolicyTarget;
use crate::model::{ConvertedResource, DocumentId};

/// The callers that get in at one port.
#[derive(Clone)]
pub(super) struct Admission {
    allowed: Set,
    denied: Set,
    /// The last document whose new permission allows more callers than Kuma's policies do.
    pub widest: Option<DocumentId>,
}

impl Admission {
    pub fn admitted(&self) -> Set {
        without(&self.allowed, &self.denied)
    }

    fn add(&mut self, (allowed, denied): &(Set, Set), from: DocumentId, in_kuma: &Set) {
        self.allowed.union_with(allowed);
        self.denied.union_with(denied);
        if !allowed.is_subset(in_kuma) {
            self.widest = Some(from);
        }
    }
}

fn dataplane(labels: &Labels, section: &str) -> Result<ParsedResource<Dataplane>, String> {
    let key = ResourceKey::new(Kind::Dataplane, "mesh", "proxy").map_err(|error| error.to_string())?;
    let spec = json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": 1, "name": section}]}});
    ParsedResource::parse(Arc::new(Resource::unstored(key, labels.clone(), spec))).map_err(|error| error.to_string())
}

/// Parses a new permission. Its target has its namespace and zone, so its own name and labels do not matter.
fn policy(new: &ConvertedResource) -> Result<(ParsedPolicy, Vec<PermissionConf>), String> {
    new.kind
        .written(&new.spec)
        .map_err(|violations| format!("{}: {violations}", new.name))?;
    let key = ResourceKey::new(new.kind, "mesh", "permission").map_err(|error| error.to_string())?;
    let policy =
        ParsedPolicy::parse(Arc::new(Resource::unstored(key, Labels::new(), new.spec.clone()))).map_err(|error| error.to_string())?;
    let rules = Result::from_iter(policy.rules.iter().map(|rule| PermissionConf::deserialize(&*rule.conf)));
    Ok((policy, rules.map_err(|error| error.to_string())?))
}

/// Returns the admission at each port, followed by that of each external service.
///
/// # Errors
/// Ursa would refuse one of the permissions.
pub(super) fn evaluate(
    before: &KumaAccess<'_>,
    externals: &[External<'_>],
    converted: &[ConvertedResource],
) -> Result<Vec<Admission>, String> {
    let callers = &before.callers;
    let proxies: Vec<_> = Result::from_iter(before.ports.all.iter().map(|port| dataplane(&port.labels, &port.section)))?;
    let egress = dataplane(&egress::selector(), "egress")?;
    let nobody = Admission {
        allowed: callers.tags.none(),
        denied: callers.tags.none(),
        widest: None,
    };
    let mut all = vec![nobody; proxies.len() + externals.len()];
    for new in converted
        .iter()
        .filter(|new| new.kind == Kind::MeshTrafficPermission && new.mesh == before.mesh.name)
    {
        let (policy, rules) = policy(new)?;
        let applies = |proxy| selects(&policy.resource, policy.target.as_ref(), proxy).is_ok_and(|selected| !selected.is_empty());
        let lists = |sni: Option<&str>| {
            let allow = rules.iter().flat_map(|rule| rule.allow.iter().chain(&rule.allow_with_shadow_deny));
            (
                callers.by_first_id(allow, sni),
                callers.by_any_id(rules.iter().flat_map(|rule| &rule.deny), sni),
            )
        };
        // The index only skips the proxies with other labels.
        let labels = policy.target.as_ref().and_then(|target| target.labels.clone()).unwrap_or_default();
        let at_ports = lists(None);
        for port in before
            .ports
            .in_ursa(&PolicyTarget { labels, section: None })
            .ones()
            .filter(|port| applies(&proxies[*port]))
        {
            all[port].add(&at_ports, new.from, &before.rights[port].allowed);
        }
        if applies(&egress) {
            for (admission, external) in all[proxies.len()..].iter_mut().zip(externals) {
                admission.add(&lists(external.sni.as_deref()), new.from, &external.allowed);
            }
        }
    }
    Ok(all)
}
