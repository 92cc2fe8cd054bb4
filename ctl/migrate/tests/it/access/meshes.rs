//! Seeded random meshes of Kuma 2, as its REST API returns them. The judge in `chaos-tests` compiles this file too.
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use ursa_migrate::{ManifestFile, MigrationOptions, MigrationResult};

pub const SERVICE: &str = "kuma.io/service";
const NAMESPACE: &str = "k8s.kuma.io/namespace";
const ZONE: &str = "kuma.io/zone";
/// The number of proxies in a mesh. Their names are `p0`, `p1` and so on.
pub const PROXIES: usize = 4;
/// The port of the first service. Each other service has the next one.
pub const FIRST_PORT: usize = 8080;
pub const SERVICES: [&str; 7] = ["api", "api-admin", "cart", "db", "edge", "feed", "unnamed"];
/// The number of services that permissions name.
const NAMED: usize = 6;

pub fn convert(documents: &[Value]) -> MigrationResult {
    let text = Vec::from_iter(documents.iter().map(Value::to_string)).join("\n---\n");
    ursa_migrate::convert(
        &[ManifestFile {
            path: "kuma.yaml".into(),
            text,
        }],
        &MigrationOptions::default(),
    )
}

pub fn mesh(mode: &str) -> Value {
    let backend = json!({"name": "ca", "type": "builtin", "mode": mode});
    json!({"type": "Mesh", "name": "default", "mtls": {"enabledBackend": "ca", "backends": [backend]}})
}

pub struct RandomMeshGenerator {
    random: StdRng,
    zones: &'static [&'static str],
    /// Whether the proxies are Pods in two namespaces.
    pub is_cluster: bool,
}

impl RandomMeshGenerator {
    pub fn new(seed: u64, zones: &'static [&'static str]) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            zones,
            is_cluster: seed % 4 == 3,
        }
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random.random_range(0..limit)
    }

    fn pick(&mut self, values: &[&'static str]) -> &'static str {
        values[self.below(values.len())]
    }

    fn namespace(service: usize) -> &'static str {
        if service < 3 { "shop" } else { "bank" }
    }

    fn service(&self, number: usize) -> String {
        match self.is_cluster {
            true => format!("{}_{}_svc_80", SERVICES[number], Self::namespace(number)),
            false => SERVICES[number].to_owned(),
        }
    }

    fn any_service(&mut self) -> String {
        let number = self.below(NAMED);
        self.service(number)
    }

    /// Returns the Dataplane `p{number}`, with an inbound for each of these services.
    pub fn proxy(&mut self, number: usize, services: &[usize]) -> Value {
        let zone = self.pick(self.zones);
        let mut labels = json!({"kuma.io/origin": "zone", ZONE: zone, "team": self.pick(&["red", "blue"])});
        let mut tags = json!({ZONE: zone, "version": self.pick(&["v1", "v2"])});
        if self.below(3) > 0 {
            tags["env"] = json!(self.pick(&["dev", "prod"]));
        }
        if self.is_cluster {
            tags[NAMESPACE] = json!(Self::namespace(services[0]));
            tags["app"] = json!(SERVICES[services[0]]);
            tags["team"] = labels["team"].clone();
            labels.as_object_mut().unwrap().extend(tags.as_object().unwrap().clone());
        }
        let inbounds = Vec::from_iter(services.iter().map(|service| {
            tags[SERVICE] = json!(self.service(*service));
            tags["kuma.io/protocol"] = json!(["http", "tcp"][service % 2]);
            json!({"port": FIRST_PORT + service, "servicePort": 18080 + service % 2, "tags": tags})
        }));
        let networking = json!({"address": format!("127.0.1.{}", number + 1), "inbound": inbounds});
        stamped(
            number,
            json!({"type": "Dataplane", "name": format!("p{number}"), "labels": labels, "networking": networking}),
        )
    }

    /// Returns the proxies of a mesh. Some have two services, share a service, or are gateways.
    pub fn proxies(&mut self) -> Vec<Value> {
        let mut all = Vec::new();
        for number in 0..PROXIES {
            let first = if self.below(5) == 0 { 2 } else { [0, 2, 3, 4][number] };
            let has_two = if self.is_cluster { first == 0 } else { self.below(4) == 0 };
            let mut proxy = self.proxy(number, &[first, 1][..=usize::from(has_two)]);
            let networking = &mut proxy["networking"];
            if has_two && !self.is_cluster && self.below(2) == 0 {
                networking["inbound"][1]["tags"]["version"] = json!(self.pick(&["v1", "v2"]));
            }
            if first == 4 && self.below(3) == 0 {
                let mut inbounds = networking.as_object_mut().unwrap().remove("inbound").unwrap();
                inbounds[0]["tags"]["kuma.io/protocol"] = json!("tcp");
                networking["gateway"] = json!({"type": "DELEGATED", "tags": inbounds[0]["tags"]});
            }
            all.push(proxy);
        }
        all
    }

    fn tags(&mut self) -> Value {
        let mut tags = json!({});
        for _ in 0..=self.below(4) / 3 {
            let (key, value) = match self.below(8) {
                0 => (ZONE, self.pick(&["east", "west"])),
                1 | 2 if self.is_cluster => (NAMESPACE, self.pick(&["shop", "bank"])),
                1..=4 => ("version", self.pick(&["v1", "v2"])),
                _ => ("env", self.pick(&["dev", "prod"])),
            };
            tags[key] = json!(value);
        }
        tags
    }

    fn reference(&mut self) -> Value {
        match self.below(9) {
            0..=2 => json!({"kind": "Mesh"}),
            3 | 4 => json!({"kind": "MeshSubset", "tags": self.tags()}),
            5 => json!({"kind": "MeshSubset", "tags": {SERVICE: self.any_service()}}),
            6 | 7 => json!({"kind": "MeshService", "name": self.any_service()}),
            _ => json!({"kind": "MeshServiceSubset", "name": self.any_service(), "tags": self.tags()}),
        }
    }

    /// Returns a policy's target. A mesh lacks one of the three ways to select Dataplanes, because Kuma has no order for all three.
    fn target(&mut self, lacking: usize) -> Value {
        match self.below(16) {
            0 => return json!({"kind": "Mesh", "proxyTypes": [self.pick(&["Sidecar", "Gateway"])]}),
            1..=10 => return self.reference(),
            _ => {}
        }
        let mut target = match (lacking + 1 + self.below(2)) % 3 {
            0 => json!({"kind": "Dataplane"}),
            1 => json!({"kind": "Dataplane", "labels": {"team": self.pick(&["red", "blue"])}}),
            _ => json!({"kind": "Dataplane", "name": format!("p{}", self.below(PROXIES))}),
        };
        if self.below(3) == 0 {
            target["sectionName"] = json!((FIRST_PORT + self.below(4)).to_string());
        }
        target
    }

    fn selectors(&mut self) -> Value {
        Value::from_iter((0..=self.below(2)).map(|_| {
            let mut tags = match self.below(8) {
                0 => json!({"env": "*"}),
                1 | 2 => self.tags(),
                _ => json!({}),
            };
            tags[SERVICE] = if self.below(2) == 0 {
                json!("*")
            } else {
                json!(self.any_service())
            };
            json!({ "match": tags })
        }))
    }

    fn id(&mut self) -> Value {
        let (kind, value) = match self.below(3) {
            0 => ("Prefix", "spiffe://default".to_owned()),
            _ => (self.pick(&["Exact", "Prefix"]), format!("spiffe://default/{}", self.any_service())),
        };
        json!({"spiffeID": {"type": kind, "value": value}})
    }

    fn policy(&mut self, lacking: usize) -> Value {
        let mut spec = json!({"targetRef": self.target(lacking)});
        if self.below(10) == 0 {
            let other = self.pick(&["deny", "allowWithShadowDeny"]);
            spec["rules"] = json!([{"default": {"allow": [self.id(), self.id()], other: [self.id()]}}]);
        } else {
            spec["from"] = Value::from_iter((0..=self.below(3)).map(|_| {
                let action = self.pick(&["Allow", "Allow", "Allow", "AllowWithShadowDeny", "Deny", "Deny", "Deny"]);
                json!({"targetRef": self.reference(), "default": {"action": action}})
            }));
        }
        let mut labels = json!({"kuma.io/origin": "global"});
        if self.below(2) == 0 {
            labels = json!({"kuma.io/origin": "zone", ZONE: self.pick(self.zones)});
            if self.is_cluster && self.below(2) == 0 {
                labels[NAMESPACE] = json!(self.pick(&["shop", "bank"]));
                labels["kuma.io/policy-role"] = json!("workload-owner");
            }
        }
        if self.below(15) == 0 {
            labels["kuma.io/effect"] = json!("shadow");
        }
        json!({"type": "MeshTrafficPermission", "labels": labels, "spec": spec})
    }

    /// Returns the permissions of a mesh, in the order of their creation.
    pub fn permissions(&mut self) -> Vec<Value> {
        let (lacking, share_of_old) = (self.below(3), [0, 0, 0, 2, 4][self.below(5)]);
        Vec::from_iter((0..2 + self.below(6)).map(|number| {
            let mut permission = match self.below(4) < share_of_old {
                true => json!({"type": "TrafficPermission", "sources": self.selectors(), "destinations": self.selectors()}),
                false => self.policy(lacking),
            };
            permission["name"] = json!(format!("{}{number}", self.pick(&["a", "k", "z"])));
            stamped(number, permission)
        }))
    }
}

fn stamped(second: usize, mut resource: Value) -> Value {
    resource["mesh"] = json!("default");
    for field in ["creationTime", "modificationTime"] {
        resource[field] = json!(format!("2026-01-01T00:00:{second:02}Z"));
    }
    resource
}
