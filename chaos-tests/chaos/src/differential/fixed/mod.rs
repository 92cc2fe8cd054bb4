//! Exchanges that no real program makes on request: unusual HTTP/1 messages, and thousands of open connections and streams. An exchange's
//! name is the first cell of its row in the manual, if it needs one.
mod exchanges;
mod messages;
mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use ursa_test_kit::patience;

use self::messages::Application;
use self::streams::TcpApplication;
use super::Tally;
use super::manual::Manual;
use super::programs::{Protocol, Server};
use super::testbed::{Endpoint, Route, Testbed};

/// The deadline of an exchange. Thousands of TLS handshakes take long on a busy machine.
const DEADLINE: Duration = Duration::from_secs(120);

/// The observations of one exchange by subject, such as one header, in the words of the manual.
type Observations = BTreeMap<String, String>;

/// The servers of the fixed exchanges.
pub(super) struct Applications {
    http: Application,
    tcp: TcpApplication,
    _tasks: JoinSet<()>,
}

impl Applications {
    pub(super) async fn start(testbed: &Testbed) -> anyhow::Result<Self> {
        let listen = async |protocol| {
            let at = testbed.endpoint(Route::Direct, Server::Fixed(protocol));
            at.host.run(TcpListener::bind(at.address)).await
        };
        let (http, tcp, mut tasks) = (Application::new(), TcpApplication::default(), JoinSet::new());
        let (own_http, own_tcp) = (http.clone(), tcp.clone());
        tasks.spawn(accept(listen(Protocol::Http).await?, move |stream| own_http.clone().serve(stream)));
        tasks.spawn(accept(listen(Protocol::Tcp).await?, move |stream| own_tcp.clone().serve(stream)));
        tasks.spawn(accept(listen(Protocol::Grpc).await?, streams::serve_http2));
        Ok(Self { http, tcp, _tasks: tasks })
    }

    /// Makes each exchange on each route, and counts it as a check.
    pub(super) async fn compare(&self, testbed: &Testbed, manual: &Manual, tally: &mut Tally) -> anyhow::Result<()> {
        let mut judge = FixedJudge { testbed, manual, tally };
        let [http, http2, tcp] = [Protocol::Http, Protocol::Grpc, Protocol::Tcp].map(Server::Fixed);
        for exchange in exchanges::all() {
            let observe = async |at: &Endpoint| self.http.observe(at, &exchange).await;
            judge.compare(&exchange.name, http, Route::all_to(http), observe).await?;
        }
        for (name, ending) in streams::ENDINGS {
            judge
                .compare(name, tcp, Route::all_to(tcp), async |at| self.tcp.observe(at, ending).await)
                .await?;
        }
        // The longest route has all limits that sidecars and ingresses have.
        let routes = &[Route::Direct, Route::TwoZones];
        judge
            .compare("5,000 TCP connections", tcp, routes, async |at| self.tcp.observe_many(at).await)
            .await?;
        judge
            .compare("2,000 streams of HTTP/1.1", http, routes, streams::observe_http1)
            .await?;
        judge
            .compare("2,000 streams on one HTTP/2 connection", http2, routes, streams::observe_http2)
            .await
    }
}

async fn accept<F: Future<Output = anyhow::Result<()>> + Send + 'static>(listener: TcpListener, serve: impl Fn(TcpStream) -> F) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        connections.spawn(serve(stream));
    }
}

struct FixedJudge<'a> {
    testbed: &'a Testbed,
    manual: &'a Manual,
    tally: &'a mut Tally,
}

impl FixedJudge<'_> {
    /// Observes an exchange on these routes, the direct one first. A row must have each difference, and a row needs a difference.
    async fn compare(
        &mut self,
        name: &str,
        server: Server,
        routes: &[Route],
        observe: impl AsyncFn(&Endpoint) -> anyhow::Result<Observations>,
    ) -> anyhow::Result<()> {
        let on = async |route| timeout(patience::scaled(DEADLINE), observe(&self.testbed.endpoint(route, server))).await?;
        let direct = on(Route::Direct).await.with_context(|| format!("{name} fails without the mesh"))?;
        anyhow::ensure!(direct.contains_key("status"), "{name} fails without the mesh: {direct:?}");
        for route in routes.iter().skip(1).copied() {
            let wrong = match on(route).await.map(|meshed| differences(self.manual, route, &direct, &meshed)) {
                Err(error) => Some(format!("{error:#}")),
                Ok(all) if all.is_empty() => self.manual.own_row(name, route).map(|_| "its row describes no difference".into()),
                Ok(all) if all.iter().all(|difference| self.manual.explains(name, route, difference)) => None,
                Ok(all) => Some(format!("its row must say: {}", all.join("; "))),
            };
            self.tally.check(name, route, wrong);
        }
        Ok(())
    }
}

fn differences(manual: &Manual, route: Route, direct: &Observations, meshed: &Observations) -> Vec<String> {
    // The manual lists the headers that proxies add, as in ``| `date` | responses |``.
    let is_added = |key: &str| {
        let header = key.split_once(" header ");
        header.is_some_and(|(message, name)| manual.explains(&format!("`{name}`"), route, &format!("{message}s")))
    };
    // If the status differs, so does everything else.
    let is_refused = direct.get("status") != meshed.get("status");
    let keys = BTreeSet::from_iter(direct.keys().chain(meshed.keys()).filter(|key| !is_refused || *key == "status"));
    let difference = |key: &String| match (direct.get(key), meshed.get(key)) {
        (None, Some(_)) if is_added(key) => None,
        (Some(lost), None) => Some(format!("no {lost}")),
        (direct, meshed) => meshed.filter(|_| direct != meshed).cloned(),
    };
    keys.into_iter().filter_map(difference).collect()
}
