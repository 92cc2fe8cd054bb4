//! Reads the annotations by which Prometheus finds a Pod, or the Pods of a Service. This module does no I/O.
//! Source: the jobs `kubernetes-pods` and `kubernetes-service-endpoints` in the `values.yaml` of prometheus-community's chart `prometheus`.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU16,
};

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use ursa_model::{
    kind::mesh_tls::check_plain_text_path,
    scrapes::{self, AnnotatedScrapes},
};

use crate::{
    inject::{DISABLED, ENABLED, SCRAPES},
    services::{Inbounds, declared, ports, selects, target},
};

pub(super) const PORT: &str = "prometheus.io/port";
const PATH: &str = "prometheus.io/path";
const SCHEME: &str = "prometheus.io/scheme";
const SWITCHES: [&str; 2] = ["prometheus.io/scrape", "prometheus.io/scrape-slow"];

/// Returns the ports and the path that the annotations of one object name. `offered` has the object's ports with their names.
///
/// Without [`PORT`], Prometheus tries them all. Only those count that probably speak HTTP, so that no request reaches a database.
fn targets(annotations: &BTreeMap<String, String>, offered: &[(u32, String)], inbounds: &Inbounds) -> Result<Vec<(u32, String)>, String> {
    let value = |key: &str| annotations.get(key).map(String::as_str).filter(|value| !value.is_empty());
    // The sidecar cannot see the path inside the application's own TLS.
    if SWITCHES.iter().all(|key| value(key) != Some("true")) || value(SCHEME) == Some("https") {
        return Ok(Vec::new());
    }
    let path = format!("/{}", value(PATH).unwrap_or("metrics").trim_start_matches('/'));
    check_plain_text_path(&path).map_err(|why| format!("annotation {PATH} {why}"))?;
    let speaks_http = |(number, name): &&(u32, String)| {
        let mut all = inbounds.values();
        offered.len() == 1 || name.contains("metrics") || all.any(|inbound| inbound.port == *number && inbound.protocol() == "http")
    };
    let numbers = match value(PORT).map(str::parse::<NonZeroU16>) {
        Some(Ok(port)) => vec![u32::from(port.get())],
        Some(Err(_)) => return Err(format!("annotation {PORT} must be the number of one port")),
        None => offered.iter().filter(speaks_http).map(|(number, _)| *number).collect(),
    };
    Ok(numbers.into_iter().map(|number| (number, path.clone())).collect())
}

/// Returns the scrapes of a Pod, and the reason if the sidecar cannot pass one of them.
pub(super) fn of_pod(pod: &Pod, services: &[&Service], inbounds: &Inbounds) -> (AnnotatedScrapes, Option<String>) {
    let switch = pod.annotations().get(SCRAPES).map_or("", String::as_str);
    if DISABLED.contains(&switch) {
        return Default::default();
    }
    let own = declared(pod).map(|port| (port.container_port.unsigned_abs(), port.name.clone().unwrap_or_default()));
    let of_services = services.iter().filter(|service| selects(service, pod)).map(|service| {
        let offered = ports(service).filter_map(|port| Some((target(pod, port)?.0.into(), port.name.clone().unwrap_or_default())));
        targets(service.annotations(), &Vec::from_iter(offered), inbounds)
            .map_err(|why| format!("in Service {}, {why}", service.name_any()))
    });
    let (mut all, mut problem) = (BTreeSet::new(), None);
    for found in of_services.chain([targets(pod.annotations(), &Vec::from_iter(own), inbounds)]) {
        match found {
            Ok(found) => all.extend(found),
            Err(why) => problem = Some(why),
        }
    }
    let scrapes = AnnotatedScrapes {
        targets: all.into_iter().collect(),
        pass: ENABLED.contains(&switch),
    };
    if scrapes::LABELS.encode(&scrapes).is_none() {
        problem = Some("its scraped paths are too many or too long".to_owned());
    }
    (scrapes, problem.map(|why| format!("strict mutual TLS refuses its scrapes: {why}")))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the scrapes of a Pod with a port for HTTP, one for Redis, and one for metrics. A Service leads to the first.
    fn scrapes(of_pod: &Value, of_service: &Value) -> (Vec<String>, Option<String>) {
        let annotated = |short: &Value| {
            let all = short.as_object().unwrap().iter();
            Value::from_iter(all.map(|(key, value)| {
                (
                    if key == SCRAPES {
                        key.clone()
                    } else {
                        format!("prometheus.io/{key}")
                    },
                    value.clone(),
                )
            }))
        };
        let ports = json!([{"containerPort": 8080}, {"containerPort": 6379}, {"containerPort": 9102, "name": "http-metrics"}]);
        let pod = json!({"metadata": {"labels": {"app": "web"}, "annotations": annotated(of_pod)}, "spec": {"containers": [{"name": "a", "ports": ports}]}});
        let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]});
        let service = json!({"metadata": {"name": "web", "annotations": annotated(of_service)}, "spec": spec});
        let (pod, service) = (serde_json::from_value(pod).unwrap(), serde_json::from_value(service).unwrap());
        let (found, problem) = super::of_pod(&pod, &[&service], &Inbounds::new());
        (found.targets.iter().map(|(port, path)| format!("{port}{path}")).collect(), problem)
    }

    #[test]
    fn annotations_open_only_what_prometheus_scrapes() {
        let (none, on) = (json!({}), json!({"scrape": "true"}));
        for (pod, service, expected) in [
            (
                json!({"scrape": "true", "port": "7000", "path": "stats"}),
                &none,
                &["7000/stats"][..],
            ),
            (json!({"scrape": "true"}), &on, &["8080/metrics", "9102/metrics"]),
            (json!({"port": "9102"}), &none, &[]),
            (json!({"scrape": "false", "port": "9102"}), &none, &[]),
            (json!({"scrape": "true", "port": "9102", "scheme": "https"}), &none, &[]),
            (json!({"scrape": "true", SCRAPES: "disabled"}), &on, &[]),
        ] {
            let (found, problem) = scrapes(&pod, service);
            assert_eq!(
                (found, problem),
                (expected.iter().map(|&one| one.to_owned()).collect(), None),
                "{pod}"
            );
        }
    }

    #[test]
    fn invalid_scrape_annotation_opens_nothing_and_is_reported() {
        for (key, value) in [("path", "/metrics/../admin"), ("path", "/metrics?a=b"), ("port", "9102,9103")] {
            let (found, problem) = scrapes(&json!({"scrape": "true", key: value}), &json!({}));
            assert!(found.is_empty() && problem.is_some_and(|why| why.contains(key)), "{value}");
        }
    }
}
