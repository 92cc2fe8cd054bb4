//! Computes the health of a service from its connected proxies and its calls. The service's own status is not enough, because it also counts the
//! Dataplanes of dead proxies. Does no I/O.
use serde_json::{Value, json};

use crate::health::{Health, State, of_proxy};
use crate::resource::{items, label, text};

const ZONE: &str = "kuma.io/zone";
const DISPLAY_NAME: &str = "kuma.io/display-name";
const NAMESPACE: &str = "k8s.kuma.io/namespace";
/// The share of failed calls and the minimum call count at which a service is degraded. Calls that have always failed raise no alarm, so this rule
/// catches them. The GUI has the same rule.
const FAILING: (f64, u64) = (0.05, 20);
/// The field in which [`note_calls`] says what is wrong with the calls. It is only shown, never written.
const CALLS: &str = "callsWrong";

/// Recounts each service's proxies from their connection state. `proxies` holds the overviews of all Dataplanes in the mesh. `here` is the control
/// plane's zone, or empty at a global one; a zone does not know the proxies of other zones.
pub(crate) fn count(services: &mut [Value], proxies: &[Value], here: &str) {
    for service in services {
        if !here.is_empty() && label(service, ZONE) != here {
            continue;
        }
        let behind = proxies.iter().filter(|proxy| is_behind(service, proxy));
        let states: Vec<State> = behind.map(|proxy| of_proxy(proxy).state).collect();
        let healthy = states
            .iter()
            .filter(|state| matches!(state, State::Online | State::Degraded))
            .count();
        if !service["status"].is_object() {
            service["status"] = json!({});
        }
        service["status"]["dataplaneProxies"] = json!({"healthy": healthy, "total": states.len()});
    }
}

/// Whether a proxy belongs to a service: same zone, same mesh, and the selector matches.
fn is_behind(service: &Value, proxy: &Value) -> bool {
    if service["mesh"] != proxy["mesh"] || label(service, ZONE) != label(proxy, ZONE) {
        return false;
    }
    let selector = &service["spec"]["selector"];
    let display_name = match label(proxy, DISPLAY_NAME) {
        "" => text(proxy, "/name"),
        name => name,
    };
    match (
        text(selector, "/dataplaneRef/name"),
        selector.pointer("/dataplaneLabels/matchLabels").and_then(Value::as_object),
    ) {
        ("", Some(wanted)) => {
            let has = |(name, value): (&String, &Value)| match name.as_str() {
                DISPLAY_NAME => *value == display_name,
                name => *value == label(proxy, name),
            };
            !wanted.is_empty() && wanted.iter().all(has)
        }
        ("", None) => false,
        (name, _) => name == display_name,
    }
}

/// Notes what is wrong with the calls to these services. `traffic` and `alarms`: the answers of `/traffic` and `/traffic/alarms`.
pub(crate) fn note_calls(services: &mut [Value], traffic: &Value, alarms: &Value) {
    let percent = |share: &Value| share.as_f64().unwrap_or(0.0) * 100.0;
    for service in services {
        let name = [label(service, DISPLAY_NAME), text(service, "/name")]
            .into_iter()
            .find(|name| !name.is_empty());
        let own = [
            text(service, "/mesh"),
            "MeshService",
            label(service, ZONE),
            label(service, NAMESPACE),
            name.unwrap_or_default(),
        ];
        let is_it = |of: &Value, called: &Value| {
            own == [
                text(of, "/mesh"),
                text(called, "/type"),
                text(called, "/zone"),
                text(called, "/namespace"),
                text(called, "/name"),
            ]
        };
        let alarm = items(alarms, "/alarms").iter().find(|alarm| is_it(alarm, &alarm["service"]));
        let is_failing =
            |figures: &&Value| figures["failedShare"].as_f64() >= Some(FAILING.0) && figures["calls"].as_u64() >= Some(FAILING.1);
        let figures = items(traffic, "/services")
            .iter()
            .filter(is_failing)
            .find(|figures| is_it(figures, figures));
        let wrong = match (alarm.map(|alarm| (text(alarm, "/what"), alarm)), figures) {
            (Some(("slow", _)), _) => "calls are slower than usual".to_owned(),
            (Some(("refused", alarm)), _) => format!("{:.0}% of the calls are refused", percent(&alarm["share"])),
            (Some((_, alarm)), _) => format!("{:.0}% of the calls fail", percent(&alarm["share"])),
            (None, Some(figures)) => format!("{:.0}% of the calls fail", percent(&figures["failedShare"])),
            (None, None) => continue,
        };
        service[CALLS] = json!(wrong + ": see ursactl traffic");
    }
}

/// A service is as healthy as its proxies and its calls.
pub(crate) fn health(service: &Value) -> Health {
    let (state, counts) = (state(service), &service["status"]["dataplaneProxies"]);
    let proxies = match state {
        State::Online => String::new(),
        _ if counts["total"].is_null() => "its zone says that none of its proxies is ready".to_owned(),
        _ => format!("{} of its {} proxies are connected and ready", counts["healthy"], counts["total"]),
    };
    let calls = service[CALLS].as_str().unwrap_or_default();
    let reasons: Vec<&str> = [proxies.as_str(), calls].into_iter().filter(|reason| !reason.is_empty()).collect();
    Health {
        state: if state == State::Online && !calls.is_empty() {
            State::Degraded
        } else {
            state
        },
        reason: reasons.join("; "),
    }
}

/// Computes a service's state from its proxy counts. Without counts it uses the state that the service's zone reports.
fn state(service: &Value) -> State {
    let number = |field: &str| service["status"]["dataplaneProxies"][field].as_u64();
    match (number("healthy"), number("total")) {
        (Some(0), Some(_)) => State::Offline,
        (Some(healthy), Some(total)) if healthy < total => State::Degraded,
        (Some(_), Some(_)) => State::Online,
        _ if text(service, "/spec/state") == "Available" => State::Online,
        _ => State::Offline,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_whose_last_proxy_died_is_offline() {
        let labels = json!({"kuma.io/zone": "east", "kuma.io/workload": "web"});
        let service = json!({"mesh": "m", "name": "web", "labels": {"kuma.io/zone": "east"}, "status": {"dataplaneProxies": {"healthy": 2, "total": 2}},
            "spec": {"selector": {"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "web"}}}}});
        let proxy = |is_open: bool| {
            let mut connection = json!({"connectTime": "2026-01-01T00:00:00Z"});
            if !is_open {
                connection["disconnectTime"] = json!("2026-01-02T00:00:00Z");
            }
            json!({"mesh": "m", "name": "web-1", "labels": labels, "dataplaneInsight": {"subscriptions": [connection]}})
        };
        let counted = |proxies: &[Value], here: &str| {
            let mut services = [service.clone()];
            count(&mut services, proxies, here);
            state(&services[0])
        };
        assert_eq!(counted(&[proxy(false)], ""), State::Offline);
        assert_eq!(counted(&[proxy(false), proxy(true)], "east"), State::Degraded);
        assert_eq!(counted(&[proxy(true)], ""), State::Online);
        // It is gone a minute later.
        assert_eq!(counted(&[], ""), State::Offline);
        assert_eq!(counted(&[], "west"), State::Online, "what its own zone says");
        assert_eq!(state(&json!({"spec": {"state": "Unavailable"}})), State::Offline);
    }

    #[test]
    fn a_service_whose_calls_fail_is_degraded() {
        let service = json!({"mesh": "m", "name": "web-x7", "labels": {"kuma.io/zone": "east", "kuma.io/display-name": "web"}, "spec": {"state": "Available"}});
        let told = |zone: &str, calls: u64, alarms: Value| {
            let mut services = [service.clone()];
            let traffic = json!({"services": [{"mesh": "m", "type": "MeshService", "zone": zone, "name": "web", "calls": calls, "failedShare": 0.5}]});
            note_calls(&mut services, &traffic, &json!({"alarms": alarms}));
            let Health { state, reason } = health(&services[0]);
            (state, reason.split(':').next().unwrap().to_owned())
        };
        assert_eq!(told("east", 20, json!([])), (State::Degraded, "50% of the calls fail".to_owned()));
        assert_eq!([told("east", 19, json!([])).0, told("west", 20, json!([])).0], [State::Online; 2]);
        let slow = json!([{"mesh": "m", "service": {"type": "MeshService", "zone": "east", "name": "web"}, "what": "slow"}]);
        assert_eq!(told("east", 0, slow), (State::Degraded, "calls are slower than usual".to_owned()));
    }
}
