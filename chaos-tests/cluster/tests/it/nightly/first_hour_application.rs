//! Takes an application that was not written for a mesh through `install`, `add`, `allow`, `lock` and `uninstall`, in one empty cluster.
//!
//! `chaos-tests/cluster/first-hour` has the manifests and the shell functions. The Pod `visitor` keeps calling each service through Traefik
//! and `frontend`. Flux's library applies the manifests again after each step. Only the callers' own results count. Most workloads
//! share the ServiceAccount `default`, and a Prometheus without a sidecar scrapes three of them.
use tokio::time::Instant;

use super::first_hour::steps::{AllowedCallFailures, CommandSteps};

/// The routes of `frontend`. Each calls one service.
const ROUTES: [&str; 6] = ["cart", "pay", "redis", "files", "files-443", "mail"];
/// The ports that no caller without a sidecar uses.
const INNER_PORTS: [&str; 5] = [
    "http://cart.shop",
    "grpc://pay.shop:9000",
    "redis://redis-0.redis.shop:6379",
    "http://files.shop",
    "greeting://mail.shop:2525",
];
const RARE_CALL: &str = "call_as reports grpc://pay:9000 http://cart http://stock";
/// The pairs that have not called before `lock`, and whose callers share the ServiceAccount `default` with a caller that has.
const UNUSED_PAIRS: [&str; 7] = [
    "frontend redis://redis-0.redis:6379",
    "frontend http://stock",
    "reports redis://redis-0.redis:6379",
    "reports http://files",
    "cart-blue grpc://pay:9000",
    "legacy grpc://pay:9000",
    "stock http://cart",
];
const ALL_SCRAPED: &str = "# expect: cart=1 legacy=1 stock=1";
const CALL_WEBHOOK: &str = "call_webhook # expect: the webhook has checked it";
const REPLICATE: &str = "replicate # expect: replicas: 1";

/// Returns the indented lines below the line that begins with `title`.
fn section(output: &str, title: &str) -> String {
    let lines = output.lines().skip_while(|line| !line.starts_with(title)).skip(1);
    Vec::from_iter(lines.take_while(|line| line.starts_with(' '))).join("\n")
}

async fn start_application(steps: &CommandSteps) {
    steps
        .require("check_out; flux; kubectl apply -f $MANIFESTS/lab.yaml; rolled_out")
        .await;
    steps
        .require("kubectl create namespace others; others wait --for create serviceaccount/default; start_caller stranger")
        .await;
    let urls = ROUTES.map(|route| format!("http://traefik.traefik/{route}"));
    steps.eventually(&format!("call_from stranger {}", urls.join(" "))).await;
    let targets = Vec::from_iter(ROUTES.iter().zip(urls).map(|(route, url)| format!("{route}={url}")));
    steps.require(&format!("start_caller visitor {}", targets.join(" "))).await;
    steps.run(&format!("call_from stranger {}", INNER_PORTS.join(" "))).await;
    steps.run(CALL_WEBHOOK).await;
    steps.eventually(&format!("scraped 15 {ALL_SCRAPED}")).await;
}

/// Restarts the stateless services under calls, also from a Pod without a sidecar that keeps its connections.
///
/// That Pod calls only `frontend`, because `lock` keeps open what it calls. Flux undoes kubectl's restart, which restarts the Pods again.
async fn restart_under_calls(steps: &CommandSteps, step: &str) {
    steps
        .run("start_caller direct http=http://frontend.shop grpc=grpc://frontend.shop:9000")
        .await;
    steps
        .run("shop rollout restart deployment frontend cart-blue pay legacy; rolled_out; flux; rolled_out")
        .await;
    steps.calls("direct", step, AllowedCallFailures::Nothing).await;
    steps.run("others delete pod direct").await;
    steps.calls("visitor", step, AllowedCallFailures::Nothing).await;
}

async fn add(steps: &CommandSteps) {
    steps.refused("ursactl add east/shop # expect: redis").await;
    steps.run("ursactl add east/shop --yes # expect: search").await;
    steps.calls("visitor", "add", AllowedCallFailures::RedisRestart).await;
    steps.run("flux_changes_nothing").await;
    steps.run("shop get pods").await;
    steps.run(RARE_CALL).await;
}

/// `add` must name the port of `lab` that is named `http` and speaks Redis, with a command that corrects it.
async fn add_misnamed_port(steps: &CommandSteps) {
    steps.run("add_lab").await;
    steps
        .eventually("lab exec deploy/worker -c worker -- shop call redis://cache:80")
        .await;
}

async fn outage_raises_alarm(steps: &CommandSteps) {
    steps.run("shop exec deploy/cart-blue -c cart -- touch /tmp/outage").await;
    steps.eventually("alarms # expect: calls-fail shop cart").await;
    steps.run("ursactl alarms; ursactl traffic").await;
    steps.run("shop exec deploy/cart-blue -c cart -- rm /tmp/outage").await;
    steps.calls("visitor", "outage", AllowedCallFailures::CartOutage).await;
}

/// Audits the lock. Two workloads begin to call meanwhile, and the user wants only one of them.
async fn audit(steps: &CommandSteps) {
    steps.run("ursactl lock shop --audit # expect: still open").await;
    steps.calls("visitor", "audit", AllowedCallFailures::TcpClose).await;
    steps.run("call_as legacy http://stock; call_as stock http://cart").await;
    for caller in ["legacy", "stock"] {
        let listed = format!("ursactl traffic | sed -n '/^The audit of shop/,$p' # expect: {caller}.shop in east");
        steps.eventually(&listed).await;
    }
    let finding = "would refuse the calls of legacy.shop in east to stock.shop:http in east, stock.shop in east to cart.shop:http in east";
    steps.run(&format!("ursactl check || true # expect: {finding}")).await;
    steps.run("ursactl deny stock.shop cart.shop").await;
}

async fn lock(steps: &CommandSteps) {
    let begun = Instant::now();
    audit(steps).await;
    let output = steps.run("ursactl lock shop").await;
    for (title, names) in [
        ("Allowed", ["reports", "redis"].as_slice()),
        ("Reported by the audit", &["legacy"]),
        ("Scrapes", &["cart", "files", "PodMonitor"]),
        ("Open to the whole cluster", &["webhook", "frontend", "Route partners"]),
        ("Closed", &["search"]),
        ("Workloads that have called nothing", &["invoices", "search"]),
    ] {
        for name in names {
            let is_named = section(&output, title).contains(name);
            steps.expect(is_named, format!("`lock` does not name {name} under \"{title}\""));
        }
    }
    steps.calls("visitor", "lock", AllowedCallFailures::TcpClose).await;
    steps.run("flux_changes_nothing").await;
    steps.run(RARE_CALL).await;
    steps.run(REPLICATE).await;
    steps.run(CALL_WEBHOOK).await;
    steps.run(&format!("scraped {} {ALL_SCRAPED}", begun.elapsed().as_secs())).await;
    steps.run("call_as legacy http://stock").await;
    for pair in UNUSED_PAIRS {
        steps.refused(&format!("call_as {pair} # expect: the call of")).await;
    }
    steps.run("run_invoices first-try || true # expect: Failed").await;
    steps
        .run("shop delete job first-try --cascade=foreground; ursactl allow invoices.shop pay.shop")
        .await;
    steps.run("run_invoices second-try # expect: Complete").await;
    steps.refused("call_as legacy grpc://pay:9000 # expect: the call of").await;
}

/// A scraped port passes nothing but a GET for its path, until the user opens another.
async fn scrapes_open_nothing_else(steps: &CommandSteps) {
    let requests = "'GET /metrics' 'POST /metrics' 'POST /' 'GET /healthz' 'GET /metrics/../healthz' 'GET /METRICS'";
    for port in ["cart 9102", "legacy 8080", "stock 8080"] {
        steps
            .run(&format!("stranger_requests {port} {requests} # expect: 200 403 403 403 403 403"))
            .await;
    }
    steps.run("ursactl why outside cart.shop:9102/metrics").await;
    steps.refused("ursactl why outside cart.shop:9102/healthz").await;
    steps.run("ursactl allow outside cart.shop:9102 --path /healthz").await;
    steps
        .eventually("stranger_requests cart 9102 'GET /healthz' 'POST /' # expect: 200 403")
        .await;
}

async fn permission_follows_the_target_port(steps: &CommandSteps) {
    steps.run("move_stock").await;
    steps.eventually(RARE_CALL).await;
    steps.refused("call_as frontend http://stock # expect: status 403").await;
}

/// Releases `cart` in another color that did not exist at `lock`, with a switch back in between.
async fn switch_blue_to_green(steps: &CommandSteps) {
    steps
        .run("sed s/blue/green/ git/cart-blue.yaml >git/cart-green.yaml; flux; rolled_out")
        .await;
    for color in ["green", "blue", "green"] {
        steps.run(&format!("switch_cart {color}")).await;
        steps
            .eventually(&format!("call_from visitor http://traefik.traefik/cart # expect: cart-{color}"))
            .await;
    }
    steps.run("rm git/cart-blue.yaml; flux; rolled_out").await;
    steps.calls("visitor", "blue-green switch", AllowedCallFailures::Nothing).await;
}

async fn access_log_reaches_kubectl(steps: &CommandSteps) {
    steps.run("kubectl apply -f $MANIFESTS/access-log.yaml").await;
    let read = "shop logs deploy/pay -c kuma-sidecar --tail 10 # expect: access log: 200 /grpc.health.v1.Health/Check";
    steps.eventually(read).await;
}

/// Locks `lab`, and takes its sidecars away.
async fn check_fails_without_sidecars(steps: &CommandSteps) {
    steps.run("ursactl lock lab --bake 10s").await;
    steps.refused("check_fails_for lab").await;
    steps
        .run("kubectl label namespace lab kuma.io/sidecar-injection-; restart_lab")
        .await;
    steps.eventually("check_fails_for lab").await;
}

async fn strangers_stay_out(steps: &CommandSteps) {
    steps
        .run("LABELS=kuma.io/sidecar-injection=enabled start_caller meshed-stranger")
        .await;
    steps
        .run("others get pod meshed-stranger -o 'jsonpath={.spec.initContainers[*].name}' # expect: kuma-sidecar")
        .await;
    for stranger in ["stranger", "meshed-stranger"] {
        steps.run(&format!("call_from {stranger} http://frontend.shop")).await;
        for url in INNER_PORTS {
            steps
                .refused(&format!("call_from {stranger} {url} # expect: the call of {url} failed"))
                .await;
        }
    }
    steps.run("others delete pod meshed-stranger").await;
}

/// Opens two ports again, so that a Pod without a sidecar calls them during `uninstall`.
async fn uninstall(steps: &CommandSteps) {
    steps.run("ursactl allow outside cart.shop; ursactl allow outside pay.shop").await;
    steps.refused("call_from stranger http://files.shop # expect: the call of").await;
    steps
        .run("start_caller direct cart=http://cart.shop pay=grpc://pay.shop:9000")
        .await;
    steps.calls("visitor", "after lock", AllowedCallFailures::Nothing).await;
    steps.run("ursactl uninstall east").await;
    steps.run("flux_changes_nothing").await;
    steps.calls("visitor", "uninstall", AllowedCallFailures::RedisRestart).await;
    steps.calls("direct", "uninstall", AllowedCallFailures::Nothing).await;
    steps.run(&format!("call_from stranger {}", INNER_PORTS.join(" "))).await;
    steps.run(REPLICATE).await;
    steps.run(CALL_WEBHOOK).await;
}

#[tokio::test]
#[ignore = "needs an empty cluster: make test-first-hour TEST=application"]
async fn ordinary_application_survives_the_four_command_quickstart() {
    let steps = &CommandSteps::new("first-hour/functions.sh");
    start_application(steps).await;
    tokio::join!(
        steps.require("ursactl install east"),
        restart_under_calls(steps, "without the mesh")
    );
    steps.run("flux_changes_nothing").await;

    tokio::join!(add(steps), add_misnamed_port(steps));
    restart_under_calls(steps, "rolling update").await;
    outage_raises_alarm(steps).await;
    steps.run("restart_zone").await;
    steps.calls("visitor", "restart of the zone", AllowedCallFailures::Nothing).await;

    lock(steps).await;
    scrapes_open_nothing_else(steps).await;
    tokio::join!(
        permission_follows_the_target_port(steps),
        switch_blue_to_green(steps),
        check_fails_without_sidecars(steps),
        access_log_reaches_kubectl(steps)
    );
    strangers_stay_out(steps).await;
    uninstall(steps).await;
    steps.assert_all_held();
}
