//! Finds the namespace that limits a resource of Kuma 2.
//!
//! Invariant: a label that Kuma computes decides the scope of a Kubernetes object only if Kuma has written it.
//! Source: Kuma 2.14, `pkg/core/resources/labels/compute.go`, and `dppSelectedByNamespace` in `pkg/plugins/policies/core/matchers`.
use ursa_model::{Kind, labels};

use crate::{
    fields::Result,
    model::{ConversionOutput, ConversionStatus, DocumentId, GENERAL, KumaResource, MigrationOptions},
};

/// The kinds, apart from policies, whose namespace has a meaning.
const IN_NAMESPACES: [&str; 4] = ["Dataplane", "MeshGatewayInstance", "MeshService", "Workload"];
/// The kinds that Kuma accepts only in the namespace of its control plane. Source: Kuma 2.14, `AllowedOnSystemNamespaceOnly`.
const OF_SYSTEM: [&str; 5] = [
    "HostnameGenerator",
    "MeshExternalService",
    "MeshIdentity",
    "MeshOpenTelemetryBackend",
    "MeshTrust",
];

/// Returns [`KumaResource::namespace`]. `written` is the namespace of the object, and `is_copy` says whether it has the name of a synced copy.
pub(crate) fn of(
    old: &KumaResource,
    written: Option<&str>,
    is_copy: bool,
    options: &MigrationOptions,
    out: &mut ConversionOutput,
) -> Result<Option<String>> {
    let kind = old.kind.as_str();
    if OF_SYSTEM.contains(&kind) && written.is_some_and(|own| !options.is_system(own)) {
        out.note(
            old.id,
            ConversionStatus::Changed,
            "Kuma refuses this kind outside of its own namespace. Its result applies to the whole mesh.",
        );
    }
    let is_policy = kind != "MeshGateway" && kind.parse::<Kind>().is_ok_and(|kind| kind.descriptor().policy.is_some());
    // A global control plane in Kubernetes keeps the resources of machines in its own namespace.
    let is_of_machines = old.is_object && old.label(labels::ENV) == Some(labels::UNIVERSAL);
    if !is_policy && (is_of_machines || !IN_NAMESPACES.contains(&kind)) {
        return Ok(None);
    }
    let is_by_user = old.is_object && old.created.is_none() && !(is_copy && written.is_some_and(|own| options.is_system(own)));
    let labelled = old.label(labels::K8S_NAMESPACE);
    if is_by_user && is_policy && labelled.is_some() && labelled != written {
        return Err(format!(
            "Its label `{}` is not its namespace: remove the label. If Kuma has written it, use --kuma-namespace.",
            labels::K8S_NAMESPACE
        ));
    }
    if is_by_user && kind == "Dataplane" && labelled.is_none() {
        return Err(format!(
            "A Pod needs no Dataplane file. If this is a machine, add the label `{}: universal`.",
            labels::ENV
        ));
    }
    let mut own = labelled.or(written);
    if own.is_none() && old.is_object {
        out.note(
            old.id,
            ConversionStatus::Changed,
            "It names no namespace, so `default` is assumed. If that is wrong, use --namespace.",
        );
        own = Some("default");
    }
    if is_policy {
        // Without Kubernetes, a policy that names no role is one of the system.
        let role = old
            .label(labels::POLICY_ROLE)
            .filter(|_| !is_by_user)
            .or((!old.is_object).then_some("system"));
        own = own.filter(|own| !options.is_system(own) && role != Some("system"));
        if let Some(namespace) = own.filter(|_| options.kuma_namespace.is_none() && role.is_none()) {
            note_guessed_scope(old.id, namespace, out);
        }
    }
    Ok(own.map(str::to_owned))
}

/// Reports that a policy is taken for one of an ordinary namespace. In Kuma's own namespace it would apply to the whole mesh.
fn note_guessed_scope(id: DocumentId, namespace: &str, out: &mut ConversionOutput) {
    let is_of_plane = |word| ["kuma", "kong", "mesh", "cp", "control", "plane", "system", "zone", "global"].contains(&word);
    if namespace.split('-').all(is_of_plane) && (namespace.contains("kuma") || namespace.contains("mesh")) {
        let text =
            format!("If Kuma runs in {namespace}, this policy applies to the whole mesh. Name Kuma's namespace with --kuma-namespace.");
        out.note(id, ConversionStatus::Unsafe, text);
    } else {
        let text =
            "Only policies in kuma-system or kong-mesh-system count for the whole mesh. If Kuma runs elsewhere, use --kuma-namespace.";
        out.note(GENERAL, ConversionStatus::Changed, text);
    }
}
