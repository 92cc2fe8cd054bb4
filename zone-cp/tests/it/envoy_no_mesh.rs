//! Compares the mesh with no mesh. Each exchange goes to an application directly, and through two sidecars and an ingress with the policies
//! of a new mesh. Each difference must be in the exchange's row of `docs/reference/what-the-mesh-changes.md`. Needs Envoy.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use serde_json::json;
use tokio::net::TcpStream;
use ursa_model::Kind;
use ursa_test_kit::wait::Wait;

use crate::{
    envoy::{Connection, binary, wait_answer},
    new_mesh::{EAST, NewMesh, WEST},
};

mod exchanges;
mod messages;
mod streams;

/// The observations of one exchange by subject, such as one header, in the words of `docs/reference/what-the-mesh-changes.md`.
type Observations = BTreeMap<String, String>;

/// The page's rows: the second cell by the first.
struct Page(BTreeMap<String, String>);

impl Page {
    fn read() -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("docs/reference/what-the-mesh-changes.md");
        let page = std::fs::read_to_string(path).unwrap();
        let row = |line: &str| {
            let mut cells = line.strip_prefix("| ")?.split(" |").map(|cell| cell.trim().to_owned());
            Some((cells.next()?, cells.next()?))
        };
        Self(page.lines().filter_map(row).collect())
    }

    /// Whether the page says that the proxies add this header, as in ``| `date` | responses |``.
    fn lists_as_added(&self, key: &str) -> bool {
        let Some((message, name)) = key.split_once(" header ") else {
            return false;
        };
        self.0.get(&format!("`{name}`")).is_some_and(|to| to.starts_with(message))
    }

    /// Observes an exchange at the application's address and at the mesh's. Returns the right row if the page's row lacks a difference, or
    /// if there is a row but no difference.
    async fn compare(&self, exchange: &str, addresses: [&str; 2], observe: impl AsyncFn(&str) -> Observations) -> Option<String> {
        // Thousands of TLS handshakes take long on a busy machine.
        let at = async |address| {
            let what = format!("{exchange}, at {address}");
            Wait::new(&what).deadline(Duration::from_secs(300)).within(observe(address)).await
        };
        let (direct, meshed) = (at(addresses[0]).await, at(addresses[1]).await);
        assert!(direct.contains_key("status"), "{exchange} fails without the mesh: {direct:?}");
        // If the status differs, so does everything else.
        let is_refused = direct.get("status") != meshed.get("status");
        let keys = BTreeSet::from_iter(direct.keys().chain(meshed.keys()).filter(|key| !is_refused || *key == "status"));
        let difference = |key: &String| match (direct.get(key), meshed.get(key)) {
            (None, Some(_)) if self.lists_as_added(key) => None,
            (Some(lost), None) => Some(format!("no {lost}")),
            (direct, meshed) => meshed.filter(|_| direct != meshed).cloned(),
        };
        let differences = Vec::from_iter(keys.into_iter().filter_map(difference));
        match self.0.get(exchange) {
            None if differences.is_empty() => None,
            Some(row) if !differences.is_empty() && differences.iter().all(|difference| row.contains(difference)) => None,
            _ => Some(format!("| {exchange} | {} |", differences.join("; "))),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_difference_from_no_mesh_is_in_the_manual() {
    let Some(binary) = binary() else { return };
    ursa_runtime::descriptors::raise_open_file_limit();
    let mut it = NewMesh::start(&binary, &["http", "grpc", "tcp"]).await;
    let (direct, meshed) = (it.add_instance(WEST, "backend-1"), it.add_outbounds(Some("west")));
    let application = messages::Application::start(&direct[0]).await;
    streams::start_http2(&direct[1]).await;
    let tcp = streams::TcpApplication::start(&direct[2]).await;
    it.push().await;
    wait_answer("the mesh works", &meshed[0], "/", &[], |answer| answer.status == 200).await;

    let (page, mut wrong) = (Page::read(), Vec::new());
    let [http, http2, raw] = [0, 1, 2].map(|port| [direct[port].as_str(), meshed[port].as_str()]);
    for exchange in exchanges::all() {
        wrong.extend(
            page.compare(&exchange.name, http, async |at| application.observe(at, &exchange).await)
                .await,
        );
    }
    for (name, ending) in streams::ENDINGS {
        wrong.extend(page.compare(name, raw, async |at| tcp.observe(at, ending).await).await);
    }
    wrong.extend(
        page.compare("5,000 TCP connections", raw, async |at| tcp.observe_many(at).await)
            .await,
    );
    wrong.extend(page.compare("2,000 streams of HTTP/1.1", http, streams::observe_http1).await);
    wrong.extend(
        page.compare("2,000 streams on one HTTP/2 connection", http2, streams::observe_http2)
            .await,
    );
    assert!(
        wrong.is_empty(),
        "the page must have these rows, or none where the cell is empty:\n{}",
        wrong.join("\n")
    );

    a_route_for_a_path_gets_only_normalized_paths(&mut it, &meshed[0], &application).await;
}

/// Adds the first route that looks at paths. New connections normalize paths. An older one refuses those that it would have to change.
async fn a_route_for_a_path_gets_only_normalized_paths(it: &mut NewMesh, address: &str, application: &messages::Application) {
    application.reset();
    let mut old = Connection::new(TcpStream::connect(address).await.unwrap());
    assert_eq!(old.get("/a/../admin", &[]).await.unwrap().status, 200);
    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "elsewhere"}});
    let rules = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/admin"}}], "default": {"filters": [redirect]}}]);
    let backend = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}, "sectionName": "http"});
    it.zones[EAST].0.put_policy(
        Kind::MeshHTTPRoute,
        "admin",
        json!({"to": [{"targetRef": backend, "rules": rules}]}),
    );
    it.push().await;
    for path in [
        "/a/../admin",
        "/./admin",
        "/%61dmin",
        "/a/%2E%2e/admin",
        "/a\\..\\admin",
        "/a/..;/admin",
    ] {
        wait_answer(path, address, path, &[], |answer| answer.status == 302).await;
        // An Envoy that replaces the listener closes the old connection instead.
        if let Ok(answer) = old.get(path, &[]).await {
            assert_eq!(answer.status, 400, "{path}");
        }
    }
    for path in ["/a//b%2Fc%5Cd?e=/../%61", "/a/.;/%252e/..b"] {
        wait_answer(path, address, path, &[], |answer| answer.status == 200).await;
    }
}
