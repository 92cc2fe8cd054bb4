//! Tests lists with `?watch`: first the existing resources, then every change in order, also across broken connections.

use std::collections::VecDeque;

use ursa_backend::ApiBackend;
use ursa_state::observed::ObservedStateChange;

use super::{
    table::{As, Table, gets},
    *,
};
use crate::routing::shared::MAX_WATCHERS;

const LIST: &str = "/meshes/default/meshtrafficpermissions";
const SSE: &str = "text/event-stream";
const LINES: &str = "application/x-ndjson";

/// The stream of one client, message by message.
struct Stream {
    body: Body,
    is_sse: bool,
    rest: String,
    messages: VecDeque<Value>,
}

impl Stream {
    async fn open(server: &Server, path: &str, accept: &str, last: &str, token: &str) -> Self {
        let (mut request, reader) = (Request::get(path), server.reader());
        let token = if token.is_empty() { reader.as_str() } else { token };
        for (name, value) in [("accept", accept), ("last-event-id", last), ("authorization", token)] {
            if !value.is_empty() {
                request = request.header(name, value);
            }
        }
        let response = server.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status(), 200);
        let is_sse = accept == SSE;
        assert_eq!(response.headers()[header::CONTENT_TYPE], if is_sse { SSE } else { LINES });
        Self {
            body: response.into_body(),
            is_sse,
            rest: String::new(),
            messages: VecDeque::new(),
        }
    }

    async fn of(server: &Server, path: &str) -> Self {
        Self::open(server, path, "", "", "").await
    }

    /// Returns the next message, or `None` at the end of the stream. For a server-sent event, it also asserts that the event's id is
    /// repeated in its data.
    async fn next(&mut self) -> Option<Value> {
        while self.messages.is_empty() {
            let frame = tokio::time::timeout(Duration::from_secs(300), self.body.frame()).await;
            let data = frame.expect("a message")?.unwrap().into_data().unwrap();
            self.rest += std::str::from_utf8(&data).unwrap();
            let end = if self.is_sse { "\n\n" } else { "\n" };
            while let Some((message, rest)) = self.rest.split_once(end) {
                let field = |name: &str| message.lines().find_map(|line| line.strip_prefix(name));
                let text = if self.is_sse { field("data: ").unwrap() } else { message };
                let value: Value = serde_json::from_str(text).unwrap();
                if self.is_sse {
                    assert_eq!(field("id: "), value["id"].as_str(), "{message}");
                    assert_eq!(field("event: ").is_some(), value["event"] == "end", "{message}");
                }
                self.messages.push_back(value);
                self.rest = rest.to_owned();
            }
        }
        self.messages.pop_front()
    }

    /// Reads messages until the one that says the client is up to date. Returns each as `event name`.
    async fn until_mark(&mut self) -> Vec<String> {
        let mut found = Vec::new();
        loop {
            let message = self.next().await.expect("a mark");
            let is_mark = message["event"] == "mark";
            found.push(short(&message));
            if is_mark {
                return found;
            }
        }
    }
}

fn short(message: &Value) -> String {
    let event = message["event"].as_str().unwrap();
    match message["resource"]["name"].as_str() {
        Some(name) => format!("{event} {name}"),
        None => event.to_owned(),
    }
}

async fn put(server: &Server, name: &str, team: &str) -> u64 {
    let mut body = a_permission("default", name);
    body["labels"] = json!({"team": team});
    let got = server.put(&format!("{LIST}/{name}"), body).await;
    assert!(got.status.is_success(), "{}", got.text());
    got.revision()
}

/// Writes several resources in one revision.
async fn put_all(server: &Server, names: &[&str], team: &str) -> u64 {
    let all: Vec<Value> = names
        .iter()
        .map(|name| {
            let mut body = a_permission("default", name);
            body["labels"] = json!({"team": team});
            body
        })
        .collect();
    server.admin(Method::POST, "/changesets", &json!(all)).await.is(200).revision()
}

#[tokio::test]
async fn watch_sends_the_list_then_a_bookmark_then_changes() {
    let server = Server::global().await;
    put(&server, "a", "x").await;
    let newest = put(&server, "b", "x").await;
    for accept in [SSE, LINES, "", "application/json"] {
        let mut stream = Stream::open(&server, &format!("{LIST}?watch"), accept, "", "").await;
        let item = stream.next().await.unwrap();
        assert_eq!(
            item["resource"],
            server.get(&format!("{LIST}/a")).await.json(),
            "as the list shows it"
        );
        assert_eq!(short(&stream.next().await.unwrap()), "item b");
        let mark = stream.next().await.unwrap();
        let history = server.get("/").await.header("ursa-history").to_owned();
        assert_eq!(
            mark,
            json!({"event": "mark", "id": format!("{history}/{newest}"), "revision": newest, "total": 2})
        );
    }
    let mut stream = Stream::of(&server, "/meshtrafficpermissions?watch=true").await;
    assert_eq!(stream.until_mark().await, ["item a", "item b", "mark"]);
    let changed = put(&server, "b", "y").await;
    server.put("/zones/east", json!({"type": "Zone", "name": "east"})).await.is(201);
    let deleted = server.delete(&format!("{LIST}/a")).await.is(200).revision();
    let message = stream.next().await.unwrap();
    assert_eq!(
        (short(&message), &message["revision"], &message["resource"]["labels"]["team"]),
        ("put b".into(), &json!(changed), &json!("y"))
    );
    let message = stream.next().await.unwrap();
    assert_eq!(
        (&message["event"], &message["revision"], &message["resource"]),
        (
            &json!("delete"),
            &json!(deleted),
            &json!({"type": "MeshTrafficPermission", "mesh": "default", "name": "a"})
        )
    );
    let mut meshes = Stream::of(&server, "/meshes?watch").await;
    assert_eq!(meshes.until_mark().await, ["item default", "mark"]);
}

#[tokio::test]
async fn watch_applies_list_filters_and_deletes_items_that_leave_them() {
    let server = Server::global().await;
    put(&server, "a", "x").await;
    put(&server, "b", "y").await;
    let mut stream = Stream::of(&server, &format!("{LIST}?watch&filter[labels.team]=x")).await;
    assert_eq!(stream.until_mark().await, ["item a", "mark"]);
    put(&server, "c", "y").await;
    put(&server, "a", "y").await;
    put(&server, "b", "x").await;
    server.delete(&format!("{LIST}/c")).await.is(200);
    server.delete(&format!("{LIST}/b")).await.is(200);
    for wanted in ["delete a", "put b", "delete b"] {
        assert_eq!(short(&stream.next().await.unwrap()), wanted);
    }
    let bare = json!({"type": "Mesh", "name": "other", "skipCreatingInitialPolicies": ["*"]});
    server.put("/meshes/other", bare).await.is(201);
    let mut other = Stream::of(&server, "/meshes/other/meshtrafficpermissions?watch").await;
    assert_eq!(other.until_mark().await, ["mark"]);
    put(&server, "d", "x").await;
    let there = "/meshes/other/meshtrafficpermissions/e";
    server.put(there, a_permission("other", "e")).await.is(201);
    assert_eq!(short(&other.next().await.unwrap()), "put e");
}

/// A client that reconnects after every message, with that message's id, gets each change exactly once. This also holds in the middle of a revision.
#[tokio::test]
async fn watch_resumes_after_a_disconnect_without_gaps_or_repeats() {
    let server = Server::global().await;
    let begin = put(&server, "a", "x").await;
    let mut wanted = Vec::new();
    for round in 0..5 {
        let team = format!("t{round}");
        put_all(&server, &["a", "b", "c"], &team).await;
        wanted.extend(["a", "b", "c"].map(|name| format!("put {name}")));
        put(&server, "b", "x").await;
        wanted.push("put b".to_owned());
        server.delete(&format!("{LIST}/c")).await.is(200);
        wanted.push("delete c".to_owned());
    }
    let mut whole = Stream::of(&server, &format!("{LIST}?watch&revision={begin}")).await;
    let (mut last, mut query, mut found) = (String::new(), format!("&revision={begin}"), Vec::new());
    for round in 0..wanted.len() {
        // Resume in two ways: with the header and an unchanged URL, as browsers do, and with the id in the URL.
        let mut stream = Stream::open(&server, &format!("{LIST}?watch{query}"), SSE, &last, "").await;
        let message = stream.next().await.unwrap();
        assert_eq!(message, whole.next().await.unwrap());
        let id = message["id"].as_str().unwrap().to_owned();
        match round % 2 {
            0 => last = id,
            _ => (last, query) = (String::new(), format!("&revision={id}")),
        }
        found.push(short(&message));
    }
    assert_eq!(found, wanted);
    assert_eq!(whole.until_mark().await, ["mark"]);
}

#[tokio::test]
async fn invalid_watch_request_is_rejected_with_advice() {
    let server = Server::global().await;
    let begin = put(&server, "a", "x").await;
    let newest = put(&server, "b", "x").await;
    server.memory.apply(&StoreCommand::Compact { floor: newest });
    let title = "Could not watch the list";
    let (gone, again) = ("Revision is no longer kept", "watch without revision");
    let mut table = Table::of(&server);
    gets! { table;
        "neither", &format!("{LIST}?watch=maybe") => 400, title, "true or false";
        "a page", &format!("{LIST}?watch&size=3") => 400, title, "cannot be used with watch";
        "an overview", "/zones/_overview?watch" => 400, title, "without _overview";
        "a single one", &format!("{LIST}/a?watch") => 400, title, "watch the list";
        "no mesh", "/meshes/none/meshtimeouts?watch" => 404, "Failed to retrieve Mesh", "";
        "no position", &format!("{LIST}?watch&revision=x") => 400, title, "must be a revision";
        "the future", &format!("{LIST}?watch&revision=999999") => 400, title, "has not happened yet";
        "what is forgotten", &format!("{LIST}?watch&revision={begin}") => 410, gone, again;
        "another history", &format!("{LIST}?watch&revision={newest}&history=x") => 410, gone, again;
        "another history in the id", &format!("{LIST}?watch&revision={:032x}/{newest}", 9) => 410, gone, again;
        "what is only observed", "/dataplane-insights?watch&revision=1" => 400, "Could not read the history", "observed here";
        "secrets", "/meshes/default/secrets?watch" => 403, "Access Denied", "Secret";
    }
    table.check().await;
    let json_alone = server.read(&format!("{LIST}?watch=false")).header(header::ACCEPT, SSE);
    server.send(json_alone.body(Body::empty()).unwrap()).await.is(406);
    assert_eq!(server.get(&format!("{LIST}?watch=false")).await.is(200).json()["total"], 2);
}

#[tokio::test]
async fn watch_of_observed_resources_has_no_resume_ids() {
    let server = Server::global().await;
    let key = |name: &str| ResourceKey::new(Kind::Dataplane, "default", name).unwrap();
    let seen = |name: &str, port: u16| ObservedStateChange::Put {
        key: key(name),
        labels: Default::default(),
        spec: json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": port}]}}).into(),
        status: None,
        owner: None,
    };
    server.memory.observe([seen("a", 1), seen("b", 1)]);
    let mut stream = Stream::open(&server, "/dataplanes?watch", SSE, "", "").await;
    assert_eq!(stream.until_mark().await, ["item a", "item b", "mark"]);
    server.memory.observe([seen("b", 2)]);
    let message = stream.next().await.unwrap();
    assert_eq!((short(&message), message.get("id")), ("put b".to_owned(), None));
    server.memory.observe([ObservedStateChange::Delete(key("a")), seen("c", 1)]);
    assert_eq!(short(&stream.next().await.unwrap()), "delete a");
    assert_eq!(short(&stream.next().await.unwrap()), "put c");
}

#[tokio::test]
async fn watch_retains_no_old_values_of_the_other_tier() {
    let server = Server::global().await;
    let key = ResourceKey::new(Kind::Dataplane, "default", "a").unwrap();
    server.memory.observe([ObservedStateChange::Put {
        key: key.clone(),
        labels: Default::default(),
        spec: json!({"networking": {"address": "127.0.0.1"}}).into(),
        status: None,
        owner: None,
    }]);
    let proxy = Arc::downgrade(server.memory.observed().borrow().get(&key).unwrap());
    let mut meshes = Stream::of(&server, "/meshes?watch").await;
    meshes.until_mark().await;
    server.memory.observe([ObservedStateChange::Delete(key)]);
    assert!(proxy.upgrade().is_none());
    drop(meshes);

    put(&server, "a", "red").await;
    let (views, _) = server.memory.views().unwrap();
    let policy = Arc::downgrade(views.borrow().list(Kind::MeshTrafficPermission).next().unwrap());
    let mut proxies = Stream::of(&server, "/dataplanes?watch").await;
    proxies.until_mark().await;
    let floor = put(&server, "a", "blue").await;
    server.memory.apply(&StoreCommand::Compact { floor });
    assert!(policy.upgrade().is_none());
}

#[tokio::test(start_paused = true)]
async fn slow_watcher_is_disconnected_and_can_resume() {
    let server = Server::global().await;
    let mut slow = Stream::of(&server, &format!("{LIST}?watch")).await;
    assert_eq!(slow.until_mark().await, ["mark"]);
    for round in 0..50 {
        put(&server, "a", &round.to_string()).await;
    }
    // The client reads nothing for a minute.
    tokio::time::sleep(Duration::from_secs(60)).await;
    let (mut teams, mut end) = (Vec::new(), Value::Null);
    while let Some(message) = slow.next().await {
        match message["event"].as_str() {
            Some("put") => teams.push(message["resource"]["labels"]["team"].clone()),
            _ => end = message,
        }
    }
    let reason = end["reason"].as_str().unwrap();
    assert!(reason.contains("not read in time; go on with revision="), "{reason}");
    let (_, position) = reason.split_once("go on with ").unwrap();
    assert!(teams.len() < 50, "{}", teams.len());
    let mut again = Stream::of(&server, &format!("{LIST}?watch&{position}")).await;
    while teams.len() < 50 {
        teams.push(again.next().await.unwrap()["resource"]["labels"]["team"].clone());
    }
    let wanted: Vec<Value> = (0..50).map(|round| json!(round.to_string())).collect();
    assert_eq!(teams, wanted);
}

#[tokio::test(start_paused = true)]
async fn idle_watch_gets_keepalives_until_its_token_expires() {
    let server = Server::global().await;
    let token = format!("Bearer {}", server.user_token("ann", &["mesh-system:admin"]));
    let mut stream = Stream::open(&server, "/meshes/default/secrets?watch", "", "", &token).await;
    stream.until_mark().await;
    let newest = put(&server, "a", "x").await;
    let mark = stream.next().await.unwrap();
    assert_eq!(
        (&mark["event"], &mark["revision"]),
        (&json!("mark"), &json!(newest)),
        "it can go on from here"
    );
    let (keys, _) = server.key(&TokenSecretFamily::user());
    server
        .delete(&format!("/global-secrets/user-token-signing-key-{keys}"))
        .await
        .is(200);
    let mut last = stream.next().await.unwrap();
    while last["event"] == "mark" {
        last = stream.next().await.unwrap();
    }
    assert!(last["reason"].as_str().unwrap().contains("token is not valid any more"), "{last}");
    assert_eq!(stream.next().await, None);
}

#[tokio::test]
async fn watcher_slots_are_limited_and_released() {
    let server = Server::global().await;
    let mut all = Vec::new();
    for _ in 0..MAX_WATCHERS {
        all.push(Stream::of(&server, "/zones?watch").await);
    }
    let refused = server.get("/zones?watch").await.is(503);
    assert!(refused.text().contains("too many clients watch lists"), "{}", refused.text());
    let admin = format!("Bearer {}", server.admin);
    Stream::open(&server, "/zones?watch", "", "", &admin).await.until_mark().await;
    drop(all);
    loop {
        let request = server.read("/zones?watch").body(Body::empty()).unwrap();
        if server.router.clone().oneshot(request).await.unwrap().status() == 200 {
            return;
        }
        tokio::task::yield_now().await;
    }
}
