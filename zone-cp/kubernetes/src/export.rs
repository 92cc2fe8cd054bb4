//! Encodes a ServiceExport for the other clusters, and merges all exports into a ServiceImport. This module does no I/O.
//!
//! A zone sends an export to the other zones in the labels of the exported Service's MeshService.
//! Source: <https://github.com/kubernetes/enhancements/tree/master/keps/sig-multicluster/1645-multi-cluster-services-api>.

use k8s_openapi::api::core::v1::{Service, ServicePort};
use kube::{
    ResourceExt,
    api::{ApiResource, DynamicObject},
    core::GroupVersionKind,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ursa_model::{
    Labels,
    labels::EXPORTED,
    service_labels::{EXPORT, MULTI_ZONE},
};

use crate::gateway_api;

/// The fields of a Service that all exports should agree on, each with the reason that is reported if they conflict.
const SETTINGS: [(&str, &str); 5] = [
    ("type", "TypeConflict"),
    ("sessionAffinity", "SessionAffinityConflict"),
    ("sessionAffinityConfig", "SessionAffinityConfigConflict"),
    ("internalTrafficPolicy", "InternalTrafficPolicyConflict"),
    ("trafficDistribution", "TrafficDistributionConflict"),
];

/// Returns the Kubernetes API resource for the kind ServiceExport or ServiceImport. It uses an API version that the CRDs of all
/// Multi-Cluster Services releases so far serve.
pub(super) fn api_resource(kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("multicluster.x-k8s.io", "v1alpha1", kind))
}

/// One cluster's export of a Service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Export {
    /// When the ServiceExport was created, in RFC 3339. The oldest export wins a conflict.
    pub(super) created: String,
    /// The [`SETTINGS`], as fields of a ServiceImport.
    pub(super) settings: serde_json::Map<String, Value>,
    pub(super) ports: Vec<Port>,
    pub(super) labels: Labels,
    pub(super) annotations: Labels,
}

/// A port as a ServiceImport lists it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Port {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    protocol: String,
    port: i32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    app_protocol: Option<String>,
}

/// Whether a label is a part of an export.
pub(super) fn is_label(key: &str) -> bool {
    key == EXPORTED || key.starts_with(EXPORT.prefix)
}

impl Export {
    pub(super) fn of(service: &Service, export: &DynamicObject) -> Self {
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct ExportSpec {
            exported_labels: Option<Labels>,
            exported_annotations: Option<Labels>,
        }
        let mut spec = service.spec.clone().unwrap_or_default();
        let is_headless = spec.cluster_ip.as_deref() == Some("None");
        spec.type_ = Some(if is_headless { "Headless" } else { "ClusterSetIP" }.to_owned());
        let fields = json!(spec);
        let settings = SETTINGS
            .iter()
            .filter_map(|(field, _)| Some(((*field).to_owned(), fields.get(field)?.clone())));
        let port = |port: ServicePort| Port {
            name: port.name,
            protocol: port.protocol.unwrap_or_else(|| "TCP".to_owned()),
            port: port.port,
            app_protocol: port.app_protocol,
        };
        let exported: ExportSpec = gateway_api::spec(export);
        Self {
            created: json!(export.creation_timestamp()).as_str().unwrap_or_default().to_owned(),
            settings: settings.collect(),
            ports: spec.ports.into_iter().flatten().map(port).collect(),
            labels: exported.exported_labels.unwrap_or_default(),
            annotations: exported.exported_annotations.unwrap_or_default(),
        }
    }

    /// Returns the labels that hold the encoded export and mark the MeshService as a multi-zone service. Returns `None` if the export is
    /// too large.
    pub(super) fn to_labels(&self) -> Option<Labels> {
        let mut labels = EXPORT.encode(&json!(self))?;
        labels.extend([EXPORTED, MULTI_ZONE].map(|key| (key.to_owned(), "true".to_owned())));
        Some(labels)
    }

    /// Decodes the export in a MeshService's labels. Returns `None` if the labels are invalid, which is possible because another zone wrote
    /// them.
    pub(super) fn from_labels(labels: &Labels) -> Option<Self> {
        EXPORT.decode(labels)
    }

    pub(super) fn is_headless(&self) -> bool {
        self.settings.get("type").is_some_and(|kind| kind == "Headless")
    }

    /// Returns a warning for each part of the export that has no effect on calls through the mesh.
    pub(super) fn without_effect(&self) -> Vec<&'static str> {
        let is = |field: &str, value: &str| self.settings.get(field).is_some_and(|set| set == value);
        let all = [
            (self.ports.iter().any(|port| port.protocol != "TCP"), "Only TCP ports can be called"),
            (
                is("internalTrafficPolicy", "Local"),
                "internalTrafficPolicy Local is only a preference: calls can go to other nodes and clusters",
            ),
        ];
        all.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect()
    }

    /// Merges the exports of one service. The oldest export wins each conflict. Returns the merged export, and the reason for each
    /// conflict.
    pub(super) fn merge<'a>(oldest: &Self, others: impl Iterator<Item = &'a Self>) -> (Self, Vec<&'static str>) {
        let (mut merged, mut conflicts) = (oldest.clone(), Vec::new());
        for other in others {
            let differing = SETTINGS
                .iter()
                .filter(|(field, _)| other.settings.get(*field) != oldest.settings.get(*field));
            conflicts.extend(differing.map(|(_, reason)| *reason));
            let has_same_ports = other.ports.len() == oldest.ports.len() && other.ports.iter().all(|port| oldest.ports.contains(port));
            conflicts.extend((!has_same_ports).then_some("PortConflict"));
            conflicts.extend((other.labels != oldest.labels).then_some("LabelsConflict"));
            conflicts.extend((other.annotations != oldest.annotations).then_some("AnnotationsConflict"));
            for port in &other.ports {
                let clashes = |known: &Port| known.name == port.name || (known.port, &known.protocol) == (port.port, &port.protocol);
                if !merged.ports.iter().any(clashes) {
                    merged.ports.push(port.clone());
                }
            }
        }
        conflicts.sort_unstable();
        conflicts.dedup();
        (merged, conflicts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn export(ports: &[(&str, i32)]) -> Export {
        let ports = Vec::from_iter(
            ports
                .iter()
                .map(|(name, port)| json!({"name": name, "port": port, "protocol": "TCP", "targetPort": 1})),
        );
        let service = json!({"metadata": {"name": "web"}, "spec": {"clusterIP": "10.0.0.1", "sessionAffinity": "None", "ports": ports}});
        let export =
            DynamicObject::new("web", &api_resource("ServiceExport")).data(json!({"spec": {"exportedAnnotations": {"note": "ü ?>~"}}}));
        Export::of(&serde_json::from_value(service).unwrap(), &export)
    }

    #[test]
    fn export_travels_in_valid_labels_up_to_a_limit() {
        for count in [1, 80] {
            let export = export(&vec![("http", 8080); count]);
            let (labels, mut found) = (export.to_labels().unwrap(), ursa_model::FieldViolations::default());
            ursa_model::labels::validate(&labels, &mut found);
            assert_eq!((found.to_string(), Export::from_labels(&labels)), (String::new(), Some(export)));
        }
        assert_eq!(export(&[("http", 8080); 200]).to_labels(), None);
        assert_eq!(Export::from_labels(&Labels::new()), None);
    }

    #[test]
    fn ports_are_united_and_the_oldest_export_wins() {
        let oldest = export(&[("http", 80), ("grpc", 90)]);
        assert_eq!(
            Export::merge(&oldest, [export(&[("grpc", 90), ("http", 80)])].iter()),
            (oldest.clone(), vec![])
        );
        let (merged, conflicts) = Export::merge(&oldest, [export(&[("http", 81), ("other", 90), ("sql", 5432)])].iter());
        assert_eq!(
            (merged, conflicts),
            (export(&[("http", 80), ("grpc", 90), ("sql", 5432)]), vec!["PortConflict"])
        );
    }
}
