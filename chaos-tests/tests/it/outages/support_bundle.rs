//! Tests `ursactl support-bundle` in a mesh with real Envoys. The bundle must contain the proxy's configuration, and no secret.
use serde_json::{Value, json};
use ursa_harness::clouds::proxies::resource;
use ursa_harness::mesh::topology::port;
use ursa_test_kit::wait;

use super::mesh::{OutageMesh, instance, service_ref};
use super::verdicts::items;

/// A secret that users wrote into policies, and the same in hexadecimal and in base64.
const SECRET: &str = "zqxjkv";
const ENCODED: [&str; 2] = ["7a71786a6b76", "enF4amt2"];

/// Policies that bring the secret into Envoy's configuration.
fn policies() -> [Value; 4] {
    let to_cart = |default: Value| json!({"to": [{"targetRef": service_ref("cart"), "default": default}]});
    let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "x-partner", "value": SECRET}]}});
    let hook =
        json!({"path": {"type": "Exact", "value": format!("/{SECRET}")}, "queryParams": [{"type": "Exact", "name": "k", "value": SECRET}]});
    let rule = json!({"matches": [hook, {"path": {"type": "PathPrefix", "value": "/"}}], "default": {"filters": [filter]}});
    let log = |format: Value| json!({"type": "File", "file": {"path": "/dev/null", "format": format}});
    let logs = [
        log(json!({"type": "Json", "json": [{"key": "name", "value": SECRET}, {"key": SECRET, "value": "%START_TIME%"}]})),
        log(json!({"type": "Plain", "plain": SECRET})),
    ];
    let check = |section: &str, mut default: Value| {
        default["interval"] = json!("1h");
        let mut spec = to_cart(default);
        spec["to"][0]["targetRef"]["sectionName"] = json!(section);
        spec["to"][0].take()
    };
    let checks = [
        check("tcp", json!({"tcp": {"send": ENCODED[1], "receive": [ENCODED[1]]}})),
        check("http", json!({"http": {"path": format!("/health?token={SECRET}")}})),
    ];
    // Envoy refuses this cluster, because its timeout must be positive. Its error message has a copy of the cluster.
    let header = json!({"header": {"key": "authorization", "value": format!("Basic {SECRET}")}});
    let health = json!({"http_health_check": {"path": "/", "request_headers_to_add": [header]}});
    let cluster = json!({"name": "refused", "connect_timeout": "0s", "health_checks": [health]});
    let patch = json!({"cluster": {"operation": "Add", "value": cluster.to_string()}});
    [
        resource(
            "MeshHTTPRoute",
            "partner",
            json!({"to": [{"targetRef": service_ref("cart"), "rules": [rule]}]}),
        ),
        resource("MeshAccessLog", "log", to_cart(json!({"backends": logs}))),
        resource("MeshHealthCheck", "checks", json!({"to": checks})),
        resource("MeshProxyPatch", "patch", json!({"default": {"appendModifications": [patch]}})),
    ]
}

#[tokio::test]
async fn support_bundle_has_the_proxys_configuration_and_no_secret() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    mesh.add_service("cart", 1).await;
    mesh.call(&["cart"], 1, 1).await;
    let (proxy, folder) = (instance("http", 0), &mesh.clouds.paths.data);
    for policy in policies() {
        mesh.global().put(policy).await.unwrap();
    }
    let tcp_proxy = instance("tcp", 0);
    for (proxy, planted) in [
        (&proxy, &["x-partner", "/health?token=", "json_format"][..]),
        (&tcp_proxy, &[ENCODED[0]]),
    ] {
        let missing = async || {
            let inspect = ["inspect", "proxy", proxy, "--type", "config-dump"];
            let dump = mesh.clouds.ursactl(&inspect).await.unwrap().1.to_lowercase();
            Vec::from_iter(planted.iter().filter(|text| !dump.contains(**text)))
        };
        wait::for_state("Envoy has the secrets", missing, Vec::is_empty).await;
    }
    let east = mesh.clouds.zone("east").unwrap();
    let refusals = async || east.get("/events?reason=ConfigRefused").await.unwrap().to_string();
    wait::for_state("Envoy refuses the patch", &refusals, |events| events.contains("ConnectTimeout")).await;
    assert!(!refusals().await.contains(SECRET), "everybody may read events");
    let run = async |proxy: &str| {
        mesh.clouds
            .ursactl(&["support-bundle", "--proxy", proxy, "-o", "bundle.json"])
            .await
            .unwrap()
            .0
    };
    assert!(!run("absent").await && !folder.join("bundle.json").exists());
    assert!(run(&proxy).await);
    assert!(!run(&proxy).await, "it overwrites no file");

    let text = std::fs::read_to_string(folder.join("bundle.json")).unwrap();
    let bundle: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(bundle["missing"], json!({}));
    for part in ["checks", "events", "zones", "proxies", &format!("proxy/{proxy}/stats")] {
        assert!(!items(&bundle["parts"], part).is_empty(), "{part}");
    }
    assert!(bundle["parts"]["settings"].is_object() && bundle["parts"]["controlPlane"]["version"].is_string());
    for (part, kept) in [
        (format!("proxy/{proxy}/configDump"), "x-partner"),
        (format!("proxy/{proxy}/configDump"), "spiffe://default"),
        (format!("proxy/{proxy}/stats"), "upstream_rq_total: "),
        ("resources/meshhealthchecks".to_owned(), r#""interval":"1h0m0s""#),
    ] {
        assert!(bundle["parts"][&part].to_string().contains(kept), "{part} lacks {kept}");
    }
    // Only the zone has Envoy's error message.
    let (host, mut command) = (&mesh.clouds.east, mesh.clouds.command("ursactl"));
    command.args(["support-bundle", "--proxy", &tcp_proxy, "-o", "zone.json"]);
    command.args(["--address", &host.socket(port::API).to_string()]);
    command.args(["--ca-file", "east/tls/ca.crt", "--token-file", "east/admin-user-token"]);
    assert!(host.start(command).await.unwrap().wait().await.unwrap().success());
    let text = text + &std::fs::read_to_string(folder.join("zone.json")).unwrap();
    assert!(text.contains("ClusterValidationError.ConnectTimeout: value must be greater than 0s"));

    let files = [&*format!("{proxy}.token"), "east.token", "global-1/admin-user-token"];
    let tokens = files.map(|file| std::fs::read_to_string(folder.join(file)).unwrap());
    let signatures = tokens.iter().filter_map(|token| token.trim().rsplit('.').next());
    for secret in signatures.chain(ENCODED).chain([SECRET, "PRIVATE KEY"]) {
        assert!(!text.contains(secret), "{secret}");
    }
    mesh.clouds.ending.not_at_rest("Envoy still refuses the patch");
}
