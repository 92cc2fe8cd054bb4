//! HostnameGenerator: a rule that generates the DNS names with which applications call services. Source: Kuma,
//! `pkg/core/resources/apis/hostnamegenerator`; the default generators: `pkg/defaults/hostname_generator.go`.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Kind, ResourceSpec, common::KumaExtension, mesh_service::LabelSelector};
use crate::{
    labels::{self, Labels},
    resource::Resource,
    template,
    validate::FieldViolations,
};

/// Generates the DNS names by which applications call services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostnameGenerator {
    #[serde(default)]
    pub selector: HostnameSelector,
    /// The template of the host name. It is a DNS name that may contain the placeholders `{{ .DisplayName }}`, `{{ .Name }}`, `{{
    /// .Namespace }}`, `{{ .Mesh }}`, `{{ .Zone }}` and `{{ label "key" }}`.
    #[serde(default)]
    pub template: String,
    /// An extension of Kuma. It has no effect in Ursa.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extension: Option<KumaExtension>,
}

/// Variables of the template.
const VARIABLES: [&str; 5] = ["Name", "DisplayName", "Namespace", "Mesh", "Zone"];

/// Selects the destinations that get a host name, with one selector per kind. An absent selector selects no destination of its kind. A
/// selector without labels selects all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostnameSelector {
    /// The MeshServices that get a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh_service: Option<LabelSelector>,
    /// The MeshExternalServices that get a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh_external_service: Option<LabelSelector>,
    /// The MeshMultiZoneServices that get a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh_multi_zone_service: Option<LabelSelector>,
}

/// Why a generator gives a service no name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Template(#[from] template::Error),
    #[error("{0:?} is not a DNS name: lower-case letters, digits, '-' and '_', in parts that are joined by dots, 253 characters at most")]
    NoName(String),
}

/// Whether a generator may give this name. Underscores are allowed, because Kuma 2 has names such as `web_shop_svc_80.mesh`.
fn is_hostname(name: &str) -> bool {
    crate::name::is_dns1123_subdomain(&name.replace('_', "-"))
}

impl HostnameGenerator {
    /// Whether the generator gives this destination a name.
    pub fn selects(&self, resource: &Resource) -> bool {
        let selector = match resource.kind() {
            Kind::MeshService => &self.selector.mesh_service,
            Kind::MeshMultiZoneService => &self.selector.mesh_multi_zone_service,
            Kind::MeshExternalService => &self.selector.mesh_external_service,
            _ => &None,
        };
        selector
            .as_ref()
            .is_some_and(|selector| resource.matches_labels(&selector.match_labels))
    }

    /// Renders the host name of a destination. `zone` is the caller's zone, and is used if the destination has no zone.
    ///
    /// # Errors
    /// The template uses a value that the destination lacks, or the result is not a DNS name.
    pub fn hostname(&self, resource: &Resource, zone: &str) -> Result<String, Error> {
        let of_label = |key: &str| resource.label(key).unwrap_or_default().to_owned();
        let value = |name: &str| match name {
            "Name" => Some(resource.name().to_owned()),
            "DisplayName" => Some(resource.display_name().to_owned()),
            "Namespace" => Some(of_label(labels::K8S_NAMESPACE)),
            "Mesh" => Some(resource.mesh().to_owned()),
            "Zone" => Some(resource.zone().unwrap_or(zone).to_owned()),
            _ => None,
        };
        let name = template::render(&self.template, value, |key| resource.label(key).map(str::to_owned))?;
        if is_hostname(&name) { Ok(name) } else { Err(Error::NoName(name)) }
    }
}

impl ResourceSpec for HostnameGenerator {
    fn validate(&self, _out: &mut FieldViolations) {}

    /// Rejects invalid templates. Kuma accepts them, and reports the problem in each service's status.
    fn validate_written(&self, _written: &Value, out: &mut FieldViolations) {
        if self.template.is_empty() {
            out.add("template", "must be set, as in {{ .DisplayName }}.svc.mesh.local");
            return;
        }
        match template::sample(&self.template, &VARIABLES) {
            Err(why) => out.add("template", why),
            Ok(name) if !is_hostname(&name) => out.add("template", "does not give a DNS name in lower case"),
            Ok(_) => {}
        }
    }

    fn warn(&self, out: &mut Vec<String>) {
        out.extend(self.extension.as_ref().map(|_| "extension has no effect".to_owned()));
        let HostnameSelector {
            mesh_service,
            mesh_external_service,
            mesh_multi_zone_service,
        } = &self.selector;
        if [mesh_service, mesh_external_service, mesh_multi_zone_service]
            .iter()
            .all(|selector| selector.is_none())
        {
            out.push(
                "selector selects nothing, so that no service gets the name: `meshService: {}` in it selects all MeshServices".to_owned(),
            );
        }
    }
}

/// Builds the spec of a HostnameGenerator that selects the destinations of type `kind` that have the labels `wanted`.
fn generator(kind: &str, wanted: &[(&str, &str)], template: &str) -> Value {
    let wanted: Labels = wanted.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    json!({"selector": {kind: {"matchLabels": wanted}}, "template": template})
}

/// Templates for host names that contain the service's zone. The three constants are for a Kubernetes Service, a Pod behind a headless
/// Service, and a service on VMs.
const OF_SERVICE: &str = "{{ .DisplayName }}.{{ .Namespace }}.svc.{{ .Zone }}.mesh.local";
const OF_POD: &str = "{{ label \"statefulset.kubernetes.io/pod-name\" }}.{{ label \"k8s.kuma.io/service-name\" }}.{{ .Namespace }}.svc.{{ .Zone }}.mesh.local";
const OF_MACHINES: &str = "{{ .DisplayName }}.svc.{{ .Zone }}.mesh.local";

/// Returns the built-in generators with their names. They are never stored, and apply after all others. A stored generator with the same name replaces a
/// built-in one.
///
/// The built-in generators give a service one host name that works both in the service's own zone and in other zones. The members of a
/// database cluster need such a name to address each other.
pub fn built_in() -> [(&'static str, Value); 6] {
    let (own, kubernetes) = ((labels::ORIGIN, "zone"), (labels::ENV, labels::KUBERNETES));
    let generated = (labels::MANAGED_BY, labels::MULTI_ZONE_GENERATOR);
    let (name, namespace) = (labels::MULTI_ZONE_SERVICE, labels::MULTI_ZONE_NAMESPACE);
    let joined = |domain: &str| format!("{{{{ label \"{name}\" }}}}.{{{{ label \"{namespace}\" }}}}.{domain}");
    [
        (
            "own-zone-kube-mesh-service",
            generator("meshService", &[own, (HEADLESS, "false"), kubernetes], OF_SERVICE),
        ),
        (
            "own-zone-headless-kube-mesh-service",
            generator("meshService", &[own, (HEADLESS, "true"), kubernetes], OF_POD),
        ),
        (
            "own-zone-universal-mesh-service",
            generator("meshService", &[own, (labels::ENV, labels::UNIVERSAL)], OF_MACHINES),
        ),
        (
            "whole-headless-kube-mesh-service",
            generator("meshService", &[(labels::WHOLE_HEADLESS, "true"), kubernetes], OF_SERVICE),
        ),
        (
            "joined-mesh-service",
            generator("meshMultiZoneService", &[generated], &joined("mzsvc.mesh.local")),
        ),
        (
            "exported-mesh-service",
            generator(
                "meshMultiZoneService",
                &[generated, (labels::EXPORTED, "true")],
                &joined("svc.clusterset.local"),
            ),
        ),
    ]
}

/// Returns the default generators of a control plane, with their names. The global control plane's generators give host names to resources
/// that are synced into a zone. A zone's generators give host names to the zone's own resources.
pub fn defaults(is_global: bool) -> Vec<(&'static str, Value)> {
    let (global, zone) = ((labels::ORIGIN, "global"), (labels::ORIGIN, "zone"));
    let (kubernetes, universal) = ((labels::ENV, "kubernetes"), (labels::ENV, labels::UNIVERSAL));
    let headless = |is: &'static str| (HEADLESS, is);
    if is_global {
        vec![
            (
                "synced-mesh-multi-zone-service",
                generator("meshMultiZoneService", &[global], "{{ .DisplayName }}.mzsvc.mesh.local"),
            ),
            (
                "synced-kube-mesh-service",
                generator("meshService", &[global, headless("false"), kubernetes], OF_SERVICE),
            ),
            (
                "synced-headless-kube-mesh-service",
                generator("meshService", &[global, headless("true"), kubernetes], OF_POD),
            ),
            (
                "synced-universal-mesh-service",
                generator("meshService", &[global, universal], OF_MACHINES),
            ),
            (
                "synced-mesh-external-service",
                generator("meshExternalService", &[global], "{{ .DisplayName }}.extsvc.mesh.local"),
            ),
        ]
    } else {
        vec![
            (
                "local-mesh-external-service",
                generator("meshExternalService", &[zone], "{{ .DisplayName }}.extsvc.mesh.local"),
            ),
            (
                "local-universal-mesh-service",
                generator("meshService", &[zone], "{{ .DisplayName }}.svc.mesh.local"),
            ),
        ]
    }
}

/// The label that says whether a Kubernetes Service is headless (has no cluster IP).
const HEADLESS: &str = "k8s.kuma.io/is-headless-service";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ResourceKey;

    fn service(kind: Kind, labels: &[(&str, &str)]) -> Resource {
        Resource::unstored(
            ResourceKey::new(kind, "default", "backend-x7v").unwrap(),
            labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            json!({}),
        )
    }

    /// The expected names are those in Kuma's documentation.
    #[test]
    fn default_generators_give_each_service_one_hostname() {
        let named = |resource: &Resource| -> Vec<String> {
            let all = defaults(true).into_iter().chain(defaults(false));
            let generators = all.map(|(_, spec)| serde_json::from_value::<HostnameGenerator>(spec).unwrap());
            generators
                .filter(|generator| generator.selects(resource))
                .map(|generator| generator.hostname(resource, "east").unwrap())
                .collect()
        };
        let (name, own, synced) = (
            (labels::DISPLAY_NAME, "backend"),
            (labels::ORIGIN, "zone"),
            (labels::ORIGIN, "global"),
        );
        let (west, vm) = ((labels::ZONE, "west"), (labels::ENV, "universal"));
        assert_eq!(named(&service(Kind::MeshService, &[name, own, vm])), ["backend.svc.mesh.local"]);
        assert_eq!(
            named(&service(Kind::MeshService, &[name, synced, west, vm])),
            ["backend.svc.west.mesh.local"]
        );
        let pod = [(labels::ENV, "kubernetes"), (labels::K8S_NAMESPACE, "shop"), (HEADLESS, "false")];
        assert_eq!(
            named(&service(Kind::MeshService, &[&[name, synced, west][..], &pod].concat())),
            ["backend.shop.svc.west.mesh.local"]
        );
        assert_eq!(
            named(&service(Kind::MeshMultiZoneService, &[name, synced])),
            ["backend.mzsvc.mesh.local"]
        );
        for origin in [own, synced] {
            assert_eq!(
                named(&service(Kind::MeshExternalService, &[name, origin])),
                ["backend.extsvc.mesh.local"]
            );
        }
    }

    #[test]
    fn zone_qualified_hostname_is_the_same_inside_that_zone() {
        let pod = [
            ("statefulset.kubernetes.io/pod-name", "db-0"),
            ("k8s.kuma.io/service-name", "db"),
            (labels::K8S_NAMESPACE, "shop"),
        ];
        for (env, headless, name) in [
            ("kubernetes", "true", "db-0.db.shop.svc.east.mesh.local"),
            ("kubernetes", "false", "backend.shop.svc.east.mesh.local"),
            ("universal", "false", "backend.svc.east.mesh.local"),
        ] {
            for (origin, caller) in [("zone", "east"), ("global", "west")] {
                let own = [
                    (labels::DISPLAY_NAME, "backend"),
                    (labels::ZONE, "east"),
                    (labels::ORIGIN, origin),
                    (labels::ENV, env),
                    (HEADLESS, headless),
                ];
                let service = service(Kind::MeshService, &[&own[..], &pod].concat());
                let all = defaults(true).into_iter().chain(built_in());
                let generators = all.map(|(_, spec)| serde_json::from_value::<HostnameGenerator>(spec).unwrap());
                let selecting = generators.filter(|generator| generator.selects(&service));
                assert_eq!(
                    Vec::from_iter(selecting.map(|generator| generator.hostname(&service, caller).unwrap())),
                    [name]
                );
            }
        }
    }

    #[test]
    fn generator_that_selects_nothing_gets_a_warning() {
        let warnings = |selector: Value| {
            let written = Kind::HostnameGenerator.written(&json!({"selector": selector, "template": "{{ .Name }}.local"}));
            written.unwrap().warnings
        };
        assert!(warnings(json!({}))[0].starts_with("selector selects nothing"));
        assert_eq!(warnings(json!({"meshExternalService": {}})), Vec::<String>::new());
    }

    #[test]
    fn invalid_template_error_says_why() {
        let written = |template: &str| {
            let written = Kind::HostnameGenerator.written(&json!({"selector": {"meshService": {}}, "template": template}));
            written.map(drop).map_err(|violations| violations.to_string())
        };
        written("{{ .DisplayName }}.svc.mesh.local").unwrap();
        written("{{ label \"team\" }}.mesh.local").unwrap();
        assert!(
            written("{{ .DisplyName }}.local")
                .unwrap_err()
                .contains("did you mean {{ .DisplayName }}?")
        );
        assert!(written("{{ .Service }}.local").unwrap_err().contains("{{ .DisplayName }}"));
        assert!(written("Backend.local").unwrap_err().contains("lower case"));
        assert!(written("").unwrap_err().contains("must be set"));
        let generator = HostnameGenerator {
            template: "{{ label \"team\" }}.mesh.local".into(),
            ..HostnameGenerator::default()
        };
        let error = generator
            .hostname(&service(Kind::MeshService, &[("team", "Pay Team")]), "east")
            .unwrap_err();
        assert!(error.to_string().contains("Pay Team.mesh.local"), "{error}");
    }
}
