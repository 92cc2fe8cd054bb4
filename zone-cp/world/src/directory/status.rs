//! Adds a destination's address and hostnames to its status. Source: Kuma, `pkg/core/resources/apis/hostnamegenerator/api/v1alpha1`.

use serde_json::{Value, json};
use ursa_model::{Kind, Kri, Resource, labels};
use ursa_policy::{DestinationIndex, ServiceDestination};

use super::{BUILT_IN, VipDirectory};

impl VipDirectory {
    /// Returns the stored status of a destination, extended by its virtual IP, hostnames, hostname
    /// generator errors and member services.
    pub fn status(&self, resource: &Resource, destinations: &DestinationIndex) -> Option<Value> {
        let address = self.address(&Kri::of(resource)?)?;
        // Include the empty objects, because Kuma's Go code writes nested structs even if they are empty.
        let mut status = resource.status_value().unwrap_or_else(|| match resource.kind() {
            Kind::MeshService => json!({"tls": {}, "dataplaneProxies": {}}),
            _ => json!({}),
        });
        let fields = status.as_object_mut()?;
        if resource.kind() == Kind::MeshExternalService {
            fields.insert("vip".into(), json!({"ip": address}));
        } else {
            let mut all = Vec::from_iter(self.addresses_of(&Kri::of(resource)?));
            all.sort_by_key(|address| self.virtual_ips.contains(*address));
            fields.insert("vips".into(), all.iter().map(|address| json!({"ip": address})).collect());
        }
        if resource.kind() == Kind::MeshMultiZoneService {
            let members = destinations
                .get(&Kri::of(resource)?)
                .map(ServiceDestination::members)
                .unwrap_or_default();
            let named = |member: &Resource| {
                let label = |key| member.label(key).unwrap_or_default();
                json!({"name": member.name(), "namespace": label(labels::K8S_NAMESPACE), "zone": label(labels::ZONE), "mesh": member.mesh()})
            };
            let named: Vec<Value> = members.iter().map(|member| named(&member.resource)).collect();
            let (status, reason) = if named.is_empty() {
                ("False", "NoMatchesFound")
            } else {
                ("True", "MatchesFound")
            };
            let condition = json!({"type": "MeshServicesMatched", "status": status, "reason": reason, "message": ""});
            fields.insert("conditions".into(), json!([condition]));
            fields.insert("meshServices".into(), named.into());
        }
        let (mut addresses, mut generators, mut built_in) = (Vec::new(), Vec::new(), Vec::new());
        for (place, hostname) in self.rendered(resource) {
            let source = &self.generators.get(place)?.resource;
            let generator = json!({"coreName": source.name()});
            let refused = match &hostname {
                Err(why) => Some(("TemplateError", why.to_string())),
                Ok(hostname) => {
                    let other = self.owner(hostname).filter(|owner| !owner.is_of(resource));
                    other.map(|owner| ("Collision", format!("Hostname collision with {}: {}", owner.kind, owner.name)))
                }
            };
            // Hostnames from built-in generators go into a separate list. The status fields `addresses` and `hostnameGenerators` may refer
            // only to generators that a client can read from the API, and built-in generators are not stored.
            if source.label(labels::MANAGED_BY) == Some(BUILT_IN) {
                built_in.extend(hostname.ok().filter(|_| refused.is_none()).map(Value::from));
                continue;
            }
            let condition = match &refused {
                Some((reason, message)) => json!({"type": "Generated", "status": "False", "reason": reason, "message": message}),
                None => json!({"type": "Generated", "status": "True", "reason": "Generated", "message": ""}),
            };
            if let (None, Ok(hostname)) = (refused, hostname) {
                addresses.push(json!({"hostname": hostname, "origin": "HostnameGenerator", "hostnameGeneratorRef": generator}));
            }
            generators.push(json!({"hostnameGeneratorRef": generator, "conditions": [condition]}));
        }
        for (field, all) in [
            ("addresses", addresses),
            ("hostnameGenerators", generators),
            ("builtInHostnames", built_in),
        ] {
            if !all.is_empty() {
                fields.insert(field.into(), all.into());
            }
        }
        Some(status)
    }
}
