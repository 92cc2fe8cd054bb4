//! The model: what may happen to each call, given the policies and the faults. It follows the manual, and shares no code with the programs.
//!
//! The model says who may answer, with which path, or which refusal the caller gets. It does not predict shares. Sources:
//! `docs/reference/policies.md`, `docs/reference/services.md`, `docs/reference/gateway.md` and `docs/guides/drain-a-zone.md`.
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::topology::{
    API, CHECK_PREFIX, EDGE, FORBIDDEN_PATHS, GLOBAL, JOINED, ModelCall, ModelCallOutcome, ModelPort, ModelProxy, ModelRequest,
    ModelService, SERVERS, SERVICES, SHOP, SLOW_PATH, WEST, ZONES,
};

/// The request timeout that ends a request for [`SLOW_PATH`].
pub const SHORT_TIMEOUT: &str = "2s";
/// The share of healthy instances below which other zones take over. It is the higher one of the manual's two defaults.
const FAILOVER_PERCENT: usize = 71;

/// Identifies a policy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModelPolicyKey {
    /// The control plane at which the policy was written: a zone, or [`GLOBAL`].
    pub owner: &'static str,
    pub kind: &'static str,
    pub name: String,
}

pub type ModelPolicies = BTreeMap<ModelPolicyKey, Value>;
/// Policies to write. `None` deletes.
pub type ModelPolicyChanges = BTreeMap<ModelPolicyKey, Option<Value>>;
pub type ExpectedCallOutcomes = BTreeSet<ModelCallOutcome>;
/// The precedence of a policy: how specific its `targetRef` is, whether a zone owns it, and its name. The higher rank wins.
type Rank<'a> = (usize, bool, Reverse<&'a str>);

/// All that decides what happens to a call.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MeshModel {
    /// The stored policies of all control planes.
    pub policies: ModelPolicies,
    /// The changes of the running rollout.
    pub rolling: ModelPolicyChanges,
    /// The zones that the running rollout has reached.
    pub reached: Vec<&'static str>,
    /// The global policies of each zone that differs from the global control plane, because of a cut link or a restore.
    pub outdated: BTreeMap<&'static str, ModelPolicies>,
    pub stopped: BTreeSet<ModelProxy>,
    /// The instance whose proxy has no certificate.
    pub uncertified: Option<ModelProxy>,
    pub drained: BTreeSet<&'static str>,
    /// The zone whose ingress no other zone reaches.
    pub unreachable: Option<&'static str>,
}

impl MeshModel {
    /// Applies `changes` to the stored policies.
    pub fn store(&mut self, changes: &ModelPolicyChanges) {
        for (key, policy) in changes {
            match policy {
                Some(policy) => self.policies.insert(key.clone(), policy.clone()),
                None => self.policies.remove(key),
            };
        }
    }

    /// Returns the stored policies of the global control plane.
    pub fn global_policies(&self) -> ModelPolicies {
        let global = self.policies.iter().filter(|(key, _)| key.owner == GLOBAL);
        global.map(|(key, policy)| (key.clone(), policy.clone())).collect()
    }

    /// Returns the policies that a zone has: its own, and its copies of the global ones.
    pub fn in_zone(&self, zone: &'static str) -> impl Iterator<Item = (&ModelPolicyKey, &Value)> {
        let outdated = self.outdated.get(zone);
        let rolling = (outdated.is_none() && self.reached.contains(&zone)).then_some(&self.rolling);
        let is_current = move |key: &ModelPolicyKey| outdated.is_none() && rolling.is_none_or(|changes| !changes.contains_key(key));
        let stored = self.policies.iter();
        let stored = stored.filter(move |(key, _)| key.owner == zone || (key.owner == GLOBAL && is_current(key)));
        let rolled_out = rolling
            .into_iter()
            .flatten()
            .filter_map(|(key, policy)| Some((key, policy.as_ref()?)));
        stored.chain(rolled_out).chain(outdated.into_iter().flatten())
    }

    /// Returns everything that may happen to a call.
    pub fn outcomes(&self, call: ModelCall) -> ExpectedCallOutcomes {
        let (services, path) = self.route(call);
        let (ModelRequest { port, method, .. }, caller) = (call.request, call.caller.spiffe_id());
        let times_out = path == SLOW_PATH && self.has_short_timeout(call);
        let mut outcomes = ExpectedCallOutcomes::new();
        for service in &services {
            let serve = |server: ModelProxy| self.serve(server, &caller, port, method, &path);
            // An instance that answers 503 does not count as healthy, because the caller retries elsewhere.
            let instances = self.instances(call, *service, |server| {
                self.uncertified != Some(server) && (port == ModelPort::Tcp || !serve(server).contains(&ModelCallOutcome::Down))
            });
            outcomes.extend(instances.is_empty().then_some(ModelCallOutcome::Down));
            let served = instances.into_iter().flat_map(serve);
            outcomes.extend(served.map(|outcome| {
                if times_out && outcome.is_answer() {
                    ModelCallOutcome::Timeout
                } else {
                    outcome
                }
            }));
        }
        outcomes.extend(services.is_empty().then_some(ModelCallOutcome::Down));
        outcomes
    }

    /// Returns whether an application answers the call, wherever it goes.
    pub fn works(&self, call: ModelCall) -> bool {
        self.outcomes(call).iter().all(ModelCallOutcome::is_answer)
    }

    /// Returns what may happen to a call from a caller without a proxy.
    pub fn plain_text_outcomes(&self, server: ModelProxy, request: ModelRequest) -> ExpectedCallOutcomes {
        // Every port has a permission, so one without a certificate needs this mode too.
        let modes = self.inbound("MeshTLS", server, request.port, "");
        if modes.last().is_none_or(|tls| tls["mode"] != "Permissive") || self.stopped.contains(&server) {
            return [ModelCallOutcome::Down].into();
        }
        self.serve(server, "", request.port, request.method, request.path)
    }

    /// Returns whether a stored MeshTLS, or one of the rollout, sets the mode Permissive.
    pub fn has_permissive_policy(&self) -> bool {
        let mut policies = self.policies.values().chain(self.rolling.values().flatten());
        policies.any(|policy| policy["spec"]["rules"][0]["default"]["mode"] == "Permissive")
    }

    /// Returns whether a TCP connection that is open from `caller` to `server` may stay open.
    pub fn keeps_connection(&self, caller: ModelProxy, server: ModelProxy) -> bool {
        let outcomes = self.serve(server, &caller.spiffe_id(), ModelPort::Tcp, "", "");
        self.reaches(caller, server) && outcomes.iter().all(ModelCallOutcome::is_answer)
    }

    /// Returns what may happen to a call on a connection that is open to `server`, if the connection stays there although new ones go
    /// elsewhere. Only a connection whose requests the caller's proxy does not read stays with its instance.
    pub fn kept_outcomes(&self, call: ModelCall, server: ModelProxy) -> ExpectedCallOutcomes {
        let ModelRequest { port, method, path } = call.request;
        match port {
            ModelPort::Tcp if self.keeps_connection(call.caller, server) => {
                [ModelCallOutcome::Answer(server.name.to_owned(), String::new())].into()
            }
            ModelPort::Tcp => ExpectedCallOutcomes::new(),
            _ if self.forwards_bytes(call) && self.reaches(call.caller, server) => {
                self.serve(server, &call.caller.spiffe_id(), port, method, path)
            }
            _ => ExpectedCallOutcomes::new(),
        }
    }

    /// Returns whether a MeshTCPRoute keeps the caller's proxy from reading the requests of a call.
    fn forwards_bytes(&self, call: ModelCall) -> bool {
        let has = |kind| !self.outbound(kind, call, call.service).is_empty();
        call.caller != EDGE && has("MeshTCPRoute") && !has("MeshHTTPRoute")
    }

    /// Returns whether the call has the request timeout [`SHORT_TIMEOUT`].
    pub fn has_short_timeout(&self, call: ModelCall) -> bool {
        if self.forwards_bytes(call) {
            return false;
        }
        // A gateway takes the settings of the route's backend.
        let routed = (call.caller == EDGE).then(|| self.route(call).0.first().copied()).flatten();
        let timeouts = self.outbound("MeshTimeout", call, routed.unwrap_or(call.service));
        timeouts
            .last()
            .is_some_and(|item| item["default"]["http"]["requestTimeout"] == SHORT_TIMEOUT)
    }

    /// Returns the services that may get a call, and the path that they see.
    pub fn route(&self, call: ModelCall) -> (Vec<ModelService>, String) {
        let ModelRequest { port, method, path } = call.request;
        let items = match port {
            ModelPort::Tcp => Vec::new(),
            _ if call.caller == EDGE => self.items("MeshHTTPRoute", EDGE, |target| target["sectionName"] == call.service.listener(port)),
            _ => self.outbound("MeshHTTPRoute", call, call.service),
        };
        let mut rules: BTreeMap<_, Map<String, Value>> = BTreeMap::new();
        for rule in items.iter().flat_map(|item| list(&item["rules"])) {
            let wanted = &rule["matches"][0];
            if matches_path(&wanted["path"], path) && ["", method].contains(&text(&wanted["method"])) {
                let prefix = text(&wanted["path"]["value"]);
                let precedence = (wanted["path"]["type"] == "Exact", prefix.len(), text(&wanted["method"]), prefix);
                let merged = rules.entry(precedence).or_default();
                // A gateway does not merge rules.
                merged.retain(|_, _| call.caller != EDGE);
                merged.extend(rule["default"].as_object().cloned().unwrap_or_default());
            }
        }
        let ((.., prefix), rule) = rules.pop_last().unwrap_or_default();
        let mut rule = Value::Object(rule);
        let rewrite = &rule["filters"][0]["urlRewrite"]["path"];
        let path = match (rewrite["replaceFullPath"].as_str(), rewrite["replacePrefixMatch"].as_str()) {
            (Some(full), _) => full.to_owned(),
            (_, Some(new)) => path.replacen(prefix, new, 1),
            _ => path.to_owned(),
        };
        if let (true, Some(item)) = (items.is_empty(), self.outbound("MeshTCPRoute", call, call.service).last()) {
            rule = item["rules"][0]["default"].clone();
        }
        let Some(backends) = rule["backendRefs"].as_array() else {
            return (vec![call.service], path);
        };
        let is_backend = |service: &ModelService| {
            backends
                .iter()
                .any(|to| to["weight"] != 0 && to["labels"] == service.reference()["labels"])
        };
        (SERVICES.into_iter().filter(is_backend).collect(), path)
    }

    /// Returns the instances that may get a call that is routed to `service`.
    fn instances(&self, call: ModelCall, service: ModelService, is_healthy: impl Fn(ModelProxy) -> bool) -> Vec<ModelProxy> {
        let all = SERVERS.into_iter().filter(|server| server.workload == service.name);
        let is_up = |server: &ModelProxy| self.reaches(call.caller, *server);
        if service.name != JOINED.name || service.zone.is_some_and(|zone| zone != call.caller.zone) {
            return all.filter(|server| Some(server.zone) == service.zone).filter(is_up).collect();
        }
        let tiers = self.failover_order(call, service);
        let undrained = |tier: &Vec<&'static str>| tier.iter().copied().filter(|zone| !self.drained.contains(zone)).collect::<Vec<_>>();
        let mut found = Vec::new();
        // A drained zone is the last resort.
        for zones in tiers.iter().map(undrained).chain(tiers.iter().cloned()) {
            let members: Vec<ModelProxy> = all.clone().filter(|server| zones.contains(&server.zone)).collect();
            found.extend(members.iter().copied().filter(is_up));
            if !members.is_empty()
                && found.iter().all(|server| is_healthy(*server))
                && found.len() * 100 >= FAILOVER_PERCENT * members.len()
            {
                break;
            }
        }
        found
    }

    /// Returns the groups of zones that a call to the joined service tries, in order.
    fn failover_order(&self, call: ModelCall, service: ModelService) -> Vec<Vec<&'static str>> {
        let strategies = self.outbound("MeshLoadBalancingStrategy", call, JOINED);
        let setting = |name: &str| {
            let mut values = strategies.iter().rev().map(|item| &item["default"]["localityAwareness"][name]);
            // Only `crossZone` applies to the ordinary name too.
            values
                .find(|value| !value.is_null())
                .filter(|_| service == JOINED || name == "crossZone")
        };
        let mut tiers = vec![vec![call.caller.zone]];
        match (setting("crossZone"), setting("localZone"), setting("disabled")) {
            (Some(cross_zone), ..) => tiers.extend(list(&cross_zone["failover"]).iter().map(|rule| {
                let is_named = |zone: &str| list(&rule["to"]["zones"]).iter().any(|named| named == zone);
                let excludes = text(&rule["to"]["type"]).starts_with("Any");
                ZONES.into_iter().filter(|zone| is_named(zone) != excludes).collect()
            })),
            (None, Some(_), _) => {}
            (None, None, Some(_)) => tiers = vec![ZONES.to_vec()],
            (None, None, None) => tiers.push(ZONES.to_vec()),
        }
        tiers
    }

    fn reaches(&self, caller: ModelProxy, server: ModelProxy) -> bool {
        let ingress = if server.zone == SHOP { WEST } else { server.zone };
        !self.stopped.contains(&server) && (caller.zone == server.zone || self.unreachable != Some(ingress))
    }

    /// Returns what the sidecar of `server` may do with a request. `caller` is a SPIFFE ID, or empty for a caller without a certificate.
    fn serve(&self, server: ModelProxy, caller: &str, port: ModelPort, method: &str, path: &str) -> ExpectedCallOutcomes {
        if self.uncertified == Some(server) && !caller.is_empty() {
            return [ModelCallOutcome::Down].into();
        }
        let permissions = self.inbound("MeshTrafficPermission", server, port, caller);
        let is_allowed = is_allowed(&permissions, caller, port, method, path);
        let asks = permissions.iter().any(|rule| rule["externalAuth"].is_object());
        let answer = ModelCallOutcome::Answer(server.name.to_owned(), path.to_owned());
        if port == ModelPort::Tcp {
            return [if is_allowed && !asks { answer } else { ModelCallOutcome::Down }].into();
        }
        let faults = self.inbound("MeshFaultInjection", server, port, caller);
        let aborts = faults.last().is_some_and(|fault| !list(&fault["http"]).is_empty());
        let passed = if aborts { ModelCallOutcome::Fault } else { answer };
        let mut outcomes: ExpectedCallOutcomes = match (is_allowed, asks) {
            (false, _) => [ModelCallOutcome::Denied].into(),
            (true, false) => [passed].into(),
            (true, true) => {
                let verdicts = self.authorize(server, port, method, path);
                verdicts.map(|refusal| refusal.unwrap_or_else(|| passed.clone())).collect()
            }
        };
        let limits = self.inbound("MeshRateLimit", server, port, caller);
        let is_limited = limits.last().is_some_and(|limit| limit["local"]["http"]["requestRate"]["num"] == 1);
        outcomes.extend(is_limited.then_some(ModelCallOutcome::Limited));
        outcomes
    }

    /// Returns what the authorization service may decide about a request at `server`: a refusal, or `None` if the request passes.
    fn authorize(&self, server: ModelProxy, port: ModelPort, method: &str, path: &str) -> impl Iterator<Item = Option<ModelCallOutcome>> {
        let path = format!("{CHECK_PREFIX}{path}");
        let responses = if self.reaches(server, API) && self.uncertified != Some(server) {
            self.serve(API, &server.spiffe_id(), ModelPort::Http, method, &path)
        } else {
            [ModelCallOutcome::Down].into()
        };
        let is_forbidden = FORBIDDEN_PATHS.iter().any(|forbidden| path.starts_with(forbidden));
        responses.into_iter().map(move |response| match response {
            ModelCallOutcome::Answer(..) => is_forbidden.then_some(ModelCallOutcome::Denied),
            // gRPC has the same status for 429 and 503.
            ModelCallOutcome::Limited if port == ModelPort::Grpc => Some(ModelCallOutcome::Down),
            other => Some(other),
        })
    }

    /// Returns the rank and the spec of each policy of a kind that configures a proxy, or one of its ports.
    fn selecting(&self, kind: &str, proxy: ModelProxy, section: &str) -> Vec<(Rank<'_>, &Value)> {
        let (labels, mut found) = (proxy.labels(), Vec::new());
        for (key, policy) in self.in_zone(proxy.zone).filter(|(key, _)| key.kind == kind) {
            let target = &policy["spec"]["targetRef"];
            let is_shadow = policy["labels"]["kuma.io/effect"] == "shadow";
            if !is_shadow && is_subset(&target["labels"], &labels) && ["", section].contains(&text(&target["sectionName"])) {
                found.push(((fields(target), key.owner != GLOBAL, Reverse(key.name.as_str())), &policy["spec"]));
            }
        }
        found
    }

    /// Returns the `default` of each rule for a caller, the weakest first.
    fn inbound(&self, kind: &str, server: ModelProxy, port: ModelPort, caller: &str) -> Vec<&Value> {
        let mut found = Vec::new();
        for (rank, spec) in self.selecting(kind, server, port.name()) {
            for rule in list(&spec["rules"]) {
                let matches = list(&rule["matches"]);
                if matches.is_empty() || matches.iter().any(|entry| is_caller(entry, caller)) {
                    found.push(((!matches.is_empty(), rank), &rule["default"]));
                }
            }
        }
        weakest_first(found)
    }

    /// Returns the items of `to` that select the called port of a service, the weakest first.
    fn outbound(&self, kind: &str, call: ModelCall, service: ModelService) -> Vec<&Value> {
        let (reference, port) = (service.reference(), call.request.port);
        self.items(kind, call.caller, |target| {
            let is_port = ["", port.name(), &port.number().to_string()].contains(&text(&target["sectionName"]));
            let is_service = target["kind"] == reference["kind"] && is_subset(&target["labels"], &reference["labels"]);
            target["kind"] == "Mesh" || (is_service && is_port)
        })
    }

    fn items(&self, kind: &str, caller: ModelProxy, selects: impl Fn(&Value) -> bool) -> Vec<&Value> {
        let mut found = Vec::new();
        for ((specificity, is_of_zone, name), spec) in self.selecting(kind, caller, "") {
            let items = list(&spec["to"]).iter().filter(|item| selects(&item["targetRef"]));
            found.extend(items.map(|item| ((specificity, is_of_zone, fields(&item["targetRef"]), name), item)));
        }
        weakest_first(found)
    }
}

fn is_allowed(rules: &[&Value], caller: &str, port: ModelPort, method: &str, path: &str) -> bool {
    let matches = |entry: &Value, denies: bool| {
        if port == ModelPort::Tcp {
            // A TCP port cannot check requests: such an entry denies every connection of its callers, and allows none.
            return is_caller(entry, caller) && (denies || (fields(entry) == 1 && entry["spiffeID"].is_object()));
        }
        let rpc = format!("/{}/{}", text(&entry["grpc"]["service"]), text(&entry["grpc"]["method"]));
        is_caller(entry, caller)
            && (entry["grpc"].is_null() || is_below(path, &rpc))
            && (entry["path"].is_null() || matches_path(&entry["path"], path))
            && ["", method].contains(&text(&entry["method"]))
    };
    let has = |field: &str| {
        rules
            .iter()
            .flat_map(|rule| list(&rule[field]))
            .any(|entry| matches(entry, field == "deny"))
    };
    !has("deny") && (caller.is_empty() || has("allow") || has("allowWithShadowDeny"))
}

fn is_caller(entry: &Value, caller: &str) -> bool {
    let wanted = &entry["spiffeID"];
    match wanted["type"].as_str() {
        None => true,
        Some("Exact") => wanted["value"] == caller,
        Some(_) => caller.starts_with(text(&wanted["value"])),
    }
}

fn matches_path(wanted: &Value, path: &str) -> bool {
    wanted["value"] == path || (wanted["type"] != "Exact" && is_below(path, text(&wanted["value"])))
}

fn is_below(path: &str, prefix: &str) -> bool {
    let rest = path.strip_prefix(prefix.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn is_subset(some: &Value, all: &Value) -> bool {
    some.as_object().into_iter().flatten().all(|(key, value)| all[key] == *value)
}

fn weakest_first<R: Ord + Copy>(mut ranked: Vec<(R, &Value)>) -> Vec<&Value> {
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, value)| value).collect()
}

fn fields(value: &Value) -> usize {
    value.as_object().map_or(0, Map::len)
}

/// Returns the items of a JSON array, or none for any other value.
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a JSON string, or the empty string for any other value.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
