//! Tests the changes of a lock for a namespace with the Services `store`, `orders` and `hook`.
use serde_json::json;
use ursa_traffic::CalledServicePort;

use super::*;

const SHOP: Scope<'static> = Scope {
    zone: "east",
    namespace: "shop",
};

fn port(scope: Scope<'_>, name: &str) -> PolicySuggestion {
    let mut resource = scope.permissive("m", "outside");
    resource["name"] = json!(name);
    PolicySuggestion {
        resource,
        notes: vec![format!("{name}:web: calls")],
    }
}

fn caller(scope: Scope<'_>, id: &str) -> PolicySuggestion {
    let mut resource = unlocked::permission_beside(&port(scope, "seen").resource, &[id.to_owned()].into());
    resource["labels"] = json!({});
    PolicySuggestion {
        resource,
        notes: vec![id.to_owned()],
    }
}

fn callee(name: &str) -> CalledServicePort {
    CalledServicePort {
        name: name.to_owned(),
        port: "web".to_owned(),
        ..CalledServicePort::default()
    }
}

fn surveyed(name: &str) -> NamespaceSurveyPort {
    NamespaceSurveyPort {
        port: callee(name),
        number: 443,
        workload: name.to_owned(),
        follows: vec![callee(name)],
        permissive: Some(port(SHOP, name).resource),
        ..NamespaceSurveyPort::default()
    }
}

fn entry(service: &str, source: &str) -> Entry {
    Entry {
        service: service.to_owned(),
        port: "443".to_owned(),
        source: source.to_owned(),
        is_of_api_server: source == "webhook",
    }
}

/// The inputs of a lock.
#[derive(Default)]
struct Case {
    stored: Vec<Value>,
    items: Vec<PolicySuggestion>,
    outside: Vec<PolicySuggestion>,
    ports: Vec<NamespaceSurveyPort>,
    inventory: Inventory,
    only_scraped: BTreeSet<String>,
    is_strict: bool,
    is_audit: bool,
}

impl Case {
    fn after(stored: &[Value]) -> Self {
        Self {
            stored: stored.to_vec(),
            ports: ["store", "orders", "hook"].map(surveyed).into(),
            ..Self::default()
        }
    }

    fn added() -> Self {
        let tls = SHOP.permissive("m", RECORDING);
        Self::after(&[unlocked::permission_beside(&tls, &["all".to_owned()].into()), tls])
    }

    fn with_entries(mut self) -> Self {
        self.inventory.entries = [entry("hook", "webhook"), entry("store", "Ingress")].into();
        self
    }

    fn lock(self) -> Changes {
        let survey = NamespaceSurvey {
            zone: "east".to_owned(),
            namespace: "shop".to_owned(),
            ports: self.ports,
            workloads: ["store", "worker"].map(str::to_owned).into(),
            callers: ["store".to_owned()].into(),
        };
        let seen = PolicySuggestions {
            items: self.items,
            outside: Some(vec![port(SHOP, "store"), port(SHOP, "orders")]),
            namespaces: Some(vec![survey]),
            ..PolicySuggestions::default()
        };
        let mut changes = Changes::default();
        changes.add(&Facts {
            scope: SHOP,
            stored: &self.stored,
            seen: &seen,
            outside: &self.outside,
            inventory: &self.inventory,
            prefixes: &["east".to_owned()].into(),
            only_scraped: &self.only_scraped,
            is_strict: self.is_strict,
            is_audit: self.is_audit,
        });
        changes
    }
}

fn names(resources: &[Value]) -> Vec<&str> {
    resources.iter().map(|one| meta(one).name).collect()
}

fn lines(section: &BTreeSet<String>) -> Vec<&str> {
    section.iter().map(String::as_str).collect()
}

#[test]
fn lock_allows_observed_callers_and_relock_opens_nothing() {
    let bank = Scope { namespace: "bank", ..SHOP };
    let mut case = Case::added();
    let added = case.stored.clone();
    case.stored.push(bank.permissive("m", RECORDING));
    case.items = vec![caller(SHOP, "a"), caller(bank, "b")];
    case.outside = vec![port(SHOP, "store"), port(bank, "vault")];
    let first = case.lock();
    assert_eq!(names(&first.put), ["seen", "store", "store"]);
    assert_eq!(names(&first.delete), names(&added));
    for part in ["no sidecar:\n  store:web: calls\n", "Cut off:\n  orders:web"] {
        assert!(first.summary("").contains(part), "{first:?}");
    }

    let mut case = Case::after(&first.put).with_entries();
    (case.items, case.outside) = (vec![caller(SHOP, "a")], vec![port(SHOP, "store"), port(SHOP, "orders")]);
    let again = case.lock();
    assert!(again.put.is_empty() && again.delete.is_empty(), "{again:?}");
    assert!(
        again
            .summary("")
            .contains("hook:web: the webhook leads here, but the port is closed already"),
        "{again:?}"
    );

    let mut case = Case::after(&first.put);
    (case.items, case.is_strict) = (vec![caller(SHOP, "ingress")], true);
    let strict = case.lock();
    assert_eq!(names(&strict.delete), ["store", "store"]);
    let ids = allowed_by(&strict.put[0]).into_iter().map(|one| one.spiffe_id.unwrap().value);
    assert_eq!(Vec::from_iter(ids), ["a", "ingress"]);
}

#[test]
fn lock_names_every_port_and_every_idle_workload() {
    let mut case = Case::added();
    case.inventory.workloads = [("invoices".to_owned(), "cronjob/invoices".to_owned())].into();
    case.outside = vec![port(SHOP, "store")];
    case.ports[1].is_allowed = true;
    for (name, follows) in [("alias", &["store"][..]), ("green", &["orders"]), ("metrics", &[])] {
        case.ports.push(NamespaceSurveyPort {
            follows: follows.iter().map(|name| callee(name)).collect(),
            is_allowed: name == "green",
            ..surveyed(name)
        });
    }
    let changes = case.lock();
    assert_eq!(lines(&changes.open), ["alias:web: as store:web", "store:web: calls"]);
    assert_eq!(
        lines(&changes.allowed),
        ["green:web: as orders:web", "orders:web: only callers with a permission"]
    );
    assert_eq!(lines(&changes.closed), ["hook:web", "metrics:web"]);
    let idle = ["invoices.shop in east (cronjob/invoices)", "worker.shop in east (worker)"];
    assert_eq!(lines(&changes.idle), idle);
}

#[test]
fn strict_lock_closes_an_ingress_but_not_a_webhook() {
    let first = Case::added().with_entries().lock();
    assert_eq!(names(&first.put), ["hook", "store", "store"]);
    for mut case in [Case::added(), Case::after(&first.put)] {
        (case.is_strict, case.ports[0].is_allowed) = (true, true);
        let stored = case.stored.clone();
        let changes = case.with_entries().lock();
        let mut left = Vec::from_iter(stored.into_iter().filter(|one| !changes.delete.contains(&reference(one))));
        left.extend(changes.put);
        assert_eq!(names(&left), ["hook"]);
        assert!(changes.cut_off.contains("store:web: the Ingress leads here") && !changes.is_partial);
    }
}

#[test]
fn lock_opens_no_port_that_the_user_has_closed() {
    let mut case = Case::added().with_entries();
    case.outside = vec![port(SHOP, "store")];
    case.ports[0].is_strict = true;
    case.ports[2].workload.clear();
    case.stored
        .push(json!({"type": "MeshTLS", "name": "own", "spec": {"rules": [{"default": {"mode": "Strict"}}]}}));
    assert_eq!(names(&case.lock().put), [""; 0]);
}

#[test]
fn second_lock_closes_a_kept_port_only_if_it_is_surely_unused() {
    let mut case = Case::added().with_entries();
    case.inventory.entries.insert(entry("admin", "Ingress"));
    case.ports.push(surveyed("admin"));
    let first = case.lock();
    // Callers without a sidecar have used `store` within the window, but not since the first lock.
    for (unknown, closed) in [(&["Ingresses: forbidden"][..], &[][..]), (&[], &["admin", "admin"])] {
        let mut case = Case::after(&first.put);
        case.ports.push(surveyed("admin"));
        case.inventory.unknown = unknown.iter().map(|&text| text.to_owned()).collect();
        let second = case.lock();
        assert_eq!(names(&second.delete), closed);
        assert_eq!(
            second.summary("").contains("Not checked:\n  Ingresses: forbidden"),
            closed.is_empty()
        );
    }
}

#[test]
fn permission_for_machines_is_not_shown_as_allowing_calls_to_pods() {
    for (environment, shown) in [("kubernetes", 1), ("universal", 0)] {
        let mut policy = caller(SHOP, "a").resource;
        policy["spec"]["targetRef"]["labels"] = json!({ursa_model::labels::ENV: environment});
        assert_eq!(Case::after(&[policy]).lock().allowed.len(), shown);
    }
}

#[test]
fn second_lock_that_closes_nothing_still_writes_a_new_caller() {
    let first = Case::added().with_entries().lock();
    for items in [vec![], vec![caller(SHOP, "new")]] {
        let mut case = Case::after(&first.put).with_entries();
        let has_new = !items.is_empty();
        case.items = items;
        let second = case.lock();
        assert_eq!((second.delete.len(), second.changes_proxies()), (0, has_new), "{second:?}");
    }
}

/// Returns the suggestion for these workloads of the ServiceAccount `default`. An empty name means all.
fn of_default(workloads: &[&str]) -> PolicySuggestion {
    let id = json!({"type": "Exact", "value": "spiffe://m/ns/shop/sa/default"});
    let entry = |name: &&str| {
        if name.is_empty() {
            json!({"spiffeID": id})
        } else {
            json!({"spiffeID": id, "workload": name})
        }
    };
    let mut item = caller(SHOP, "a");
    item.resource["spec"]["rules"] = json!([{"default": {"allow": Value::from_iter(workloads.iter().map(entry))}}]);
    item.notes = vec!["store:web: calls".to_owned()];
    item
}

#[test]
fn second_lock_narrows_a_shared_account_to_its_callers_and_allows_nobody_new() {
    let relock = |stored: &[&str], seen: &[&str]| {
        let mut case = Case::after(&[of_default(stored).resource, SHOP.lock_mark("m")]);
        let mut other = caller(SHOP, "b");
        other.resource["name"] = json!("allowed-by-another-permission");
        case.items = vec![of_default(seen), other];
        case.lock()
    };
    let narrowed = relock(&[""], &["web"]);
    assert_eq!(narrowed.put, [of_default(&["web"]).resource]);
    assert_eq!(
        lines(&narrowed.cut_off),
        ["the other workloads that seen lets in as spiffe://m/ns/shop/sa/default"]
    );
    assert!(!relock(&["web"], &["web", "cart"]).changes_proxies());
}

#[test]
fn audit_deletes_nothing_and_still_allows_everybody() {
    let mut case = Case::added();
    let everybody = allowed_by(&case.stored[0]);
    (case.items, case.is_audit) = (vec![caller(SHOP, "a")], true);
    let changes = case.lock();
    let [_, audit] = &changes.put[..] else { panic!("{changes:?}") };
    assert!(changes.delete.is_empty() && audit::is_audit(audit) && is_opening(audit));
    assert_eq!(audit["spec"]["rules"], json!([{"default": {"allowWithShadowDeny": everybody}}]));

    let mut case = Case::added();
    case.stored[0] = audit.clone();
    assert!(case.lock().delete.contains(&reference(audit)));
}

#[test]
fn scraped_port_is_locked_but_for_its_path() {
    let policy = |name: &str| {
        let mut policy = port(SHOP, name).resource;
        policy["labels"] = json!({ursa_diagnosis::suggest::MONITOR: "true"});
        policy
    };
    let scraped = |unknown: &[&str]| {
        let mut case = Case::added();
        case.stored.push(policy("ended"));
        case.inventory
            .scrapes
            .policies
            .insert("store:80: GET /stats".to_owned(), policy("new"));
        case.inventory.unknown = unknown.iter().map(|&text| text.to_owned()).collect();
        case.ports[2].paths.insert("/metrics".to_owned());
        (case.outside, case.only_scraped) = (vec![port(SHOP, "store")], ["store".to_owned()].into());
        case.lock()
    };
    let changes = scraped(&[]);
    assert_eq!((names(&changes.put), names(&changes.delete[2..])), (vec!["new"], vec!["ended"]));
    assert_eq!(lines(&changes.scraped), ["hook:web: GET /metrics", "store:80: GET /stats"]);
    assert!(
        !changes.closed.contains("hook:web") && changes.verdict("shop") == "shop is locked.",
        "{changes:?}"
    );
    assert_eq!(scraped(&["monitors: forbidden"]).delete.len(), 2);
}

#[test]
fn lock_says_who_else_passes_and_omits_the_calls_during_add() {
    let mut case = Case::added();
    case.ports[0].is_allowed = true;
    case.ports[0].also_allowed.insert("web.shop in east".to_owned());
    let changes = case.lock();
    assert!(
        changes.summary("").contains("identity:\n  store:web: web.shop in east\n"),
        "{changes:?}"
    );
    assert_eq!(
        changes.verdict("shop"),
        "shop is locked, except for the workloads that share a caller's identity."
    );
    assert_eq!(lines(&changes.cut_off), ["orders:web: calls, unless they have one by now"]);
}
