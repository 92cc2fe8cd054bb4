//! Changes guards under real Envoys, and tries to get past them: on new connections, on connections that were opened before the change, with
//! upgrades, and on a TCP port. `build_guards` judges many more of these cases without Envoy. Needs `ENVOY_BIN`.

use std::path::Path;

use rand::{SeedableRng, rngs::StdRng};
use serde_json::json;
use tokio::net::TcpStream;
use ursa_model::Kind;
use ursa_test_kit::{network, wait};

use crate::{
    envoy::{EnvoyHttpConnection, binary, get, wait_answer},
    envoy_authorization::{judged, serve_http_judge},
    envoy_config::{echo, say, shout},
    envoy_tokens::Issuer,
    gateway::{GatewayFixture, rule, to, to_backend},
    guards::{AuthServiceSetup, GatewayRoute, GuardPorts, GuardSetup, ISSUER, JwtSetup, prepare},
};

const UPGRADE: [(&str, &str); 2] = [("connection", "upgrade"), ("upgrade", "websocket")];

#[derive(Clone, Copy, Debug, PartialEq)]
struct Probe {
    /// Whether it goes to the gateway. Otherwise it goes to the sidecar, in plain text.
    at_gateway: bool,
    path: &'static str,
    has_token: bool,
    /// Whether the authorization service allows it.
    is_welcome: bool,
    /// Whether it is an OPTIONS request that asks for a WebSocket.
    is_upgrade: bool,
}

fn probes() -> Vec<Probe> {
    let mut all = Vec::new();
    for at_gateway in [false, true] {
        let good = Probe {
            at_gateway,
            path: "/a",
            has_token: true,
            is_welcome: true,
            is_upgrade: false,
        };
        let without_token = Probe { has_token: false, ..good };
        all.extend([good, without_token, Probe { is_welcome: false, ..good }]);
        all.push(Probe {
            is_upgrade: true,
            ..without_token
        });
        let spellings = ["/admin", "/a/../admin", "/\u{e9}/../admin", "//admin", "/%61dmin", "/a\\..\\admin"];
        all.extend(spellings.map(|path| Probe { path, ..good }));
    }
    all
}

impl Probe {
    /// Whether the manual says that this request reaches the application.
    fn is_allowed(&self, setup: &GuardSetup) -> bool {
        let passes = |service| match service {
            AuthServiceSetup::Found => self.is_welcome,
            AuthServiceSetup::Missing => setup.fails_open,
            AuthServiceSetup::Ambiguous => false,
        };
        let has_route = match setup.route {
            _ if !self.at_gateway => true,
            GatewayRoute::Absent => false,
            GatewayRoute::Open => true,
            GatewayRoute::Checked(service) => passes(service),
        };
        let is_authenticated = setup.tokens == JwtSetup::Off || setup.tokens == JwtSetup::Required && self.has_token;
        let is_guarded = setup.tokens != JwtSetup::Off || setup.check.is_some() || setup.denies_admin;
        let is_denied = setup.denies_admin && self.path.ends_with("dmin") || self.is_upgrade && (self.at_gateway || is_guarded);
        has_route && is_authenticated && setup.check.is_none_or(passes) && !is_denied
    }
}

struct Lab {
    it: GatewayFixture,
    ports: GuardPorts,
    issuer: Issuer,
    setup: GuardSetup,
}

impl Lab {
    async fn start(binary: &Path, has_old_envoys: bool) -> Self {
        let mut it = GatewayFixture::start(binary).await;
        let judge = serve_http_judge(&it.a.backend_west).await;
        let [sql, sql_app, check, open, outbound] = [(); 5].map(|()| network::next_port());
        let ports = GuardPorts {
            gateway: it.ports[0],
            gateway_tls: it.ports[1],
            check_app: judge["endpoints"][0]["port"].as_u64().unwrap().try_into().unwrap(),
            sql,
            sql_app,
            check,
            open,
            outbound,
        };
        echo("open", format!("{}:{}", it.a.backend_west, it.a.app_port)).await;
        shout(format!("{}:{sql_app}", it.a.backend_east)).await;
        prepare(&mut it.zone, &it.a, ports);
        it.zone.has_old_envoys = has_old_envoys;
        it.run(binary, "opa-1");
        let (issuer, setup) = (Issuer::new(), GuardSetup::default());
        let mut lab = Self { it, ports, issuer, setup };
        lab.apply(setup).await;
        lab
    }

    async fn connect(&self, probe: &Probe) -> Option<EnvoyHttpConnection<TcpStream>> {
        let address = match probe.at_gateway {
            true => self.it.at(self.ports.gateway),
            false => format!("{}:{}", self.it.a.backend_east, self.it.a.backend_inbound),
        };
        TcpStream::connect(address).await.ok().map(EnvoyHttpConnection::new)
    }

    /// Whether the request reaches the application. `None` if the connection is closed.
    async fn reaches(&self, probe: &Probe, connection: &mut EnvoyHttpConnection<TcpStream>) -> Option<bool> {
        let token = self.issuer.sign(json!({"iss": ISSUER}), 600);
        let mut headers = vec![("authorization", if probe.is_welcome { "good" } else { "bad" })];
        headers.extend(probe.has_token.then_some(("x-token", token.as_str())));
        headers.extend(UPGRADE.into_iter().filter(|_| probe.is_upgrade));
        let answer = connection
            .request(if probe.is_upgrade { "OPTIONS" } else { "GET" }, probe.path, &headers)
            .await;
        Some(matches!(answer.ok()?.status, 101 | 200))
    }

    /// Applies a setup, and waits until new connections get exactly what it allows.
    async fn apply(&mut self, setup: GuardSetup) {
        setup.apply(&mut self.it.zone, self.ports, &self.issuer.set);
        self.it.push().await;
        self.setup = setup;
        let sql = format!("{}:{}", self.it.a.backend_east, self.ports.sql);
        let differences = async || {
            let mut found = Vec::new();
            for probe in probes() {
                let reached = match self.connect(&probe).await {
                    Some(mut connection) => self.reaches(&probe, &mut connection).await,
                    None => None,
                };
                // The test's application may itself refuse an upgrade or an odd path.
                let may_fail = reached == Some(false) && (probe.is_upgrade || !matches!(probe.path, "/a" | "/admin"));
                found.extend((reached != Some(probe.is_allowed(&setup)) && !may_fail).then(|| format!("{probe:?}: {reached:?}")));
            }
            if found.is_empty() && (say(&sql, "select").await != "SELECT") != setup.closes_tcp() {
                found.push("the TCP port".to_owned());
            }
            found
        };
        wait::for_state(&format!("new connections follow {setup:?}"), differences, Vec::is_empty).await;
    }

    /// Changes the setup while a connection is open for each probe. Returns how many of these connections still answered.
    async fn change(&mut self, after: GuardSetup) -> usize {
        let (before, mut open) = (self.setup, Vec::new());
        for probe in probes() {
            let mut connection = self.connect(&probe).await.unwrap();
            connection.get("/", &[]).await.unwrap();
            open.push((probe, connection));
        }
        self.apply(after).await;
        let mut answered = 0;
        for (probe, mut connection) in open {
            let reached = self.reaches(&probe, &mut connection).await;
            answered += usize::from(reached.is_some());
            // If guards are in the listener, its open connections keep all of the old rules. Otherwise they follow the new ones at once.
            let has_tokens = [before, after]
                .iter()
                .any(|setup| matches!(setup.tokens, JwtSetup::Required | JwtSetup::WithoutKeys));
            let may_keep_rules = before.is_patched || after.is_patched || self.it.zone.has_old_envoys && (!probe.at_gateway || has_tokens);
            let is_allowed = probe.is_allowed(&after) || may_keep_rules && probe.is_allowed(&before);
            assert!(
                reached != Some(true) || is_allowed,
                "{probe:?} got in\nfrom {before:?}\nto {after:?}"
            );
        }
        answered
    }
}

async fn nobody_gets_past_a_guard(has_old_envoys: bool) {
    let Some(binary) = binary() else { return };
    let mut lab = Lab::start(&binary, has_old_envoys).await;
    let none = GuardSetup::default();
    let open = GuardSetup {
        route: GatewayRoute::Open,
        ..none
    };
    let with_tokens = GuardSetup {
        tokens: JwtSetup::Required,
        ..open
    };
    let chosen = [
        GuardSetup {
            route: GatewayRoute::Checked(AuthServiceSetup::Found),
            ..none
        },
        none,
        with_tokens,
        GuardSetup {
            is_renamed: true,
            ..with_tokens
        },
        none,
        GuardSetup {
            denies_admin: true,
            ..open
        },
        none,
        GuardSetup {
            check: Some(AuthServiceSetup::Found),
            ..open
        },
        GuardSetup {
            check: Some(AuthServiceSetup::Ambiguous),
            fails_open: true,
            ..open
        },
        GuardSetup { is_patched: true, ..none },
        GuardSetup {
            is_patched: true,
            ..with_tokens
        },
    ];
    let mut random = StdRng::seed_from_u64(has_old_envoys.into());
    let (mut answered, drawn) = (0, std::iter::repeat_with(|| GuardSetup::draw(&mut random)).take(15));
    for setup in chosen.into_iter().chain(drawn) {
        answered += lab.change(setup).await;
    }
    assert!(answered > 200, "only {answered} requests were answered on old connections");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_bypasses_a_guard_delivered_with_the_routes() {
    nobody_gets_past_a_guard(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_bypasses_a_guard_in_an_older_envoys_listener() {
    nobody_gets_past_a_guard(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_upgrade_keeps_its_method_or_is_rejected() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let at = it.at(it.ports[0]);
    let endpoints = json!([{"address": it.a.backend_east, "port": it.a.app_port}]);
    let backends = json!([{"name": "one", "endpoints": endpoints}, {"name": "two", "http2": true, "endpoints": endpoints}]);
    let listeners = json!([{"name": "http", "port": it.ports[0], "protocol": "HTTP"}]);
    it.zone.put_gateway(json!({"listeners": listeners, "backends": backends}));
    let direct = |name| json!({"backendRefs": [{"kind": "GatewayBackend", "sectionName": name}]});
    let rules = json!([rule("/one", direct("one")), rule("/two", direct("two")), rule("/", to_backend())]);
    it.zone.put_policy(Kind::MeshHTTPRoute, "all", json!({"to": [to("", &[], rules)]}));
    it.push().await;
    wait_answer("the gateway answers", &at, "/", &[], |answer| answer.status == 200).await;
    for (method, path, protocol, status) in [
        ("GET", "/", "websocket", 101),
        ("POST", "/", "websocket", 400),
        ("OPTIONS", "/one", "WebSocket", 400),
        ("POST", "/one", "SPDY/3.1", 101),
        ("POST", "/two", "SPDY/3.1", 400),
    ] {
        let mut connection = EnvoyHttpConnection::new(TcpStream::connect(&at).await.unwrap());
        let answer = connection.request(method, path, &[UPGRADE[0], ("upgrade", protocol)]).await;
        assert_eq!(answer.unwrap().status, status, "{method} {path} {protocol}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_cannot_forge_the_headers_of_an_authorization_service_on_an_open_route() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let (at, judge) = (it.at(it.ports[0]), serve_http_judge(&it.a.backend_west).await);
    let listeners = json!([{"name": "http", "port": it.ports[0], "protocol": "HTTP"}]);
    it.zone.put_gateway(json!({"listeners": listeners, "backends": [judge]}));
    let rules = json!([
        rule("/", judged(json!({"responseHeaders": ["x-told"]}))),
        rule("/public", to_backend())
    ]);
    it.zone.put_policy(Kind::MeshHTTPRoute, "all", json!({"to": [to("", &[], rules)]}));
    it.push().await;
    let forged = [
        "x-told",
        "x-forwarded-uri",
        "x-original-uri",
        "x-original-host",
        "x-forwarded-prefix",
    ]
    .map(|name| (name, "forged"));
    let answer = wait_answer("the open route answers", &at, "/public", &forged, |answer| answer.status == 200).await;
    assert!(!answer.body.contains("forged"), "{answer:?}");
    let answer = get(&at, "/a", &[&forged[..], &[("authorization", "good")]].concat()).await.unwrap();
    assert_eq!(answer.json()["headers"]["x-told"], "GET /a /a false 0");
    assert!(!answer.body.contains("forged"), "{answer:?}");
}
