//! Tests calls to serverless functions of three cloud providers through a real egress. Each mock server checks credentials as its cloud
//! provider does. Needs Envoy.

use std::collections::BTreeMap;

use aws_lc_rs::{digest, hmac};
use axum::{
    Json, Router,
    body::Bytes,
    extract::DefaultBodyLimit,
    http::{HeaderMap, Method, StatusCode, Uri},
    routing::post,
};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use ursa_model::{Kind, ResourceKey, hash::hashed};
use ursa_test_kit::{network, wait};
use ursa_zone_envoy::{ProxyConfigEncoder, snapshot::XdsType};
use ursa_zone_world::external_sources::SecretText;

use crate::{
    ads::TestAdsServer,
    demo::changed,
    envoy::{EnvoyHttpConnection, RunningEnvoy, binary, free_addresses, get, wait_answer},
    gateway::secret,
    https::PublicCa,
    support::{MESH, ZoneFixture, east, spiffe_id},
};

fn hex(bytes: impl AsRef<[u8]>) -> String {
    bytes.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Verifies an AWS signature, and returns the ID of the signing key. A key's secret is `secret-of-`
/// followed by its ID. The query must be sorted. Source:
/// <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_sigv-create-signed-request.html>.
fn signer(method: &Method, uri: &Uri, headers: &HeaderMap, body: &[u8]) -> Option<String> {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let parts = header("authorization")?.strip_prefix("AWS4-HMAC-SHA256 ")?.split(',');
    let parts: BTreeMap<&str, &str> = parts.filter_map(|part| part.trim().split_once('=')).collect();
    let ((id, scope), signed) = (parts.get("Credential")?.split_once('/')?, parts.get("SignedHeaders")?);
    let hash = |bytes: &[u8]| hex(digest::digest(&digest::SHA256, bytes));
    let lines: Option<String> = signed.split(';').map(|name| Some(format!("{name}:{}\n", header(name)?))).collect();
    let request = format!(
        "{method}\n{}\n{}\n{}\n{signed}\n{}",
        uri.path(),
        uri.query().unwrap_or_default(),
        lines?,
        hash(body)
    );
    let text = format!("AWS4-HMAC-SHA256\n{}\n{scope}\n{}", header("x-amz-date")?, hash(request.as_bytes()));
    let mac = |key: Vec<u8>, data: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), data.as_bytes())
            .as_ref()
            .to_vec()
    };
    let signature = scope
        .split('/')
        .chain([text.as_str()])
        .fold(format!("AWS4secret-of-{id}").into_bytes(), mac);
    let is_complete = scope.ends_with("/eu-west-1/lambda/aws4_request") && signed.split(';').any(|name| name == "host");
    (is_complete && hex(signature) == *parts.get("Signature")?).then(|| id.to_owned())
}

/// Builds a mock cloud function that answers with the caller's AWS key ID or bearer token. It also
/// issues Azure tokens, which last two seconds.
fn cloud() -> Router {
    let function = async |method: Method, uri: Uri, headers: HeaderMap, body: Bytes| {
        let bearer = headers
            .get("authorization")
            .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let caller = signer(&method, &uri, &headers, &body).or(bearer.map(str::to_owned));
        let answer = |caller| Json(json!({"caller": caller, "host": headers["host"].to_str().unwrap(), "bytes": body.len()}));
        caller.map(answer).ok_or(StatusCode::FORBIDDEN)
    };
    let token = async |form: String| {
        let form: BTreeMap<_, _> = form_urlencoded::parse(form.as_bytes()).into_owned().collect();
        let token = ["grant_type", "client_id", "client_secret", "scope"]
            .map(|field| form[field].as_str())
            .join("|");
        Json(json!({"access_token": token, "token_type": "Bearer", "expires_in": 2}))
    };
    Router::new()
        .route("/shop.test/oauth2/v2.0/token", post(token))
        .fallback(function)
        .layer(DefaultBodyLimit::disable())
}

fn put_keys(zone: &mut ZoneFixture, key: &str) {
    zone.put_secret(
        "aws",
        &format!("\u{feff}[default]\r\naws_access_key_id = {key}\r\naws_secret_access_key = secret-of-{key}\r\n"),
    );
    zone.put_secret(
        "azure",
        &json!({"appId": "egress", "password": format!("secret-of-{key}"), "tenant": "shop.test"}).to_string(),
    );
    let google = ResourceKey::new(Kind::MeshExternalService, MESH, &hashed(MESH, "google", &[])).unwrap();
    zone.id_tokens.insert(google, Ok(SecretText::new(&format!("secret-of-{key}"))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn egress_signs_function_calls_and_key_rotation_fails_none() {
    let Some(binary) = binary() else { return };
    let (a, ca) = (free_addresses(), PublicCa::new());
    let host = format!("{}:{}", a.backend_west, ca.serve(&a.backend_west, &[], cloud()).await);
    let url = format!("https://{host}");
    let mut zone = east(&a);
    let (mut outbounds, mut ports) = (Vec::new(), Vec::new());
    for (name, kind, mut config) in [
        ("aws", "AWSLambda", json!({"region": "eu-west-1"})),
        ("google", "GoogleCloudRun", json!({})),
        ("azure", "AzureFunctions", json!({"scope": "api://shop/.default", "loginUrl": url})),
    ] {
        (config["url"], config["credentials"]) = (json!(url), secret(name));
        let spec = json!({"match": {"port": 80, "protocol": "http"}, "extension": {"type": kind, "config": config}});
        zone.put_policy(Kind::MeshExternalService, name, spec);
        ports.push(network::next_port());
        outbounds.push(json!({"address": a.frontend, "port": ports.last(), "backendRef": {"kind": "MeshExternalService", "name": name}}));
    }
    let at: Vec<String> = ports.iter().map(|port| format!("{}:{port}", a.frontend)).collect();
    zone.put_dataplane("frontend-1", "frontend", json!({"address": a.frontend, "outbound": outbounds}));
    zone.put_egress(&a.ingress, a.ingress_port);
    zone.connect_bound("zone-egress", None, &ca.file());
    let (ads, encoder) = (TestAdsServer::start().await, ProxyConfigEncoder::default());
    let envoys = ["frontend-1", "zone-egress"].map(|proxy| RunningEnvoy::start(&binary, &format!("default.{proxy}"), &ads));
    let push = async |zone: &mut ZoneFixture| {
        for proxy in ["frontend-1", "zone-egress"] {
            ads.serve(&format!("default.{proxy}"), zone.snapshot(proxy, &encoder));
            assert_eq!(ads.settled(&format!("default.{proxy}")).await, Vec::<String>::new());
        }
        zone.snapshot("zone-egress", &encoder)
    };

    let warnings = push(&mut zone).await.warnings;
    assert!(
        warnings.len() == 3 && warnings.iter().all(|warning| warning.contains("there is no Secret")),
        "{warnings:?}"
    );
    put_keys(&mut zone, "ONE");
    zone.put_secret(
        "google",
        &json!({"client_email": "a@b", "private_key": "unused here", "token_uri": url}).to_string(),
    );
    assert_eq!(push(&mut zone).await.warnings, Vec::<String>::new());
    for at in &at {
        wait_answer("no permission", at, "/", &[], |answer| answer.body == "RBAC: access denied").await;
    }
    let allow = json!([{"spiffeID": {"type": "Exact", "value": spiffe_id("east", "frontend")}}]);
    zone.put_policy(
        Kind::MeshTrafficPermission,
        "out",
        json!({"rules": [{"default": {"allow": allow}}]}),
    );
    let before = push(&mut zone).await;

    let callers = |key: &str| {
        [
            key.to_owned(),
            format!("secret-of-{key}"),
            format!("client_credentials|egress|secret-of-{key}|api://shop/.default"),
        ]
    };
    for (at, caller) in at.iter().zip(callers("ONE")) {
        let answer = wait_answer(&caller, at, "/a/b?c=d", &[("authorization", "Bearer mine")], |answer| {
            answer.json()["caller"] == caller
        })
        .await;
        assert_eq!(answer.json()["host"], host);
    }
    let mut connection = EnvoyHttpConnection::new(TcpStream::connect(&at[0]).await.unwrap());
    let large = connection
        .send("POST", "/", &[("content-type", "image/png")], &vec![7; 5_000_000])
        .await
        .unwrap();
    assert_eq!(
        large.json(),
        json!({"caller": "ONE", "host": host, "bytes": 5_000_000}),
        "{}",
        large.status
    );

    put_keys(&mut zone, "TWO");
    let after = push(&mut zone).await;
    assert!(
        changed(&before, &after)
            .iter()
            .all(|(kind, _)| matches!(kind, XdsType::Route | XdsType::Secret))
    );
    for (at, caller) in at.iter().zip(callers("TWO")) {
        wait::until(&caller, async || {
            let answer = get(at, "/", &[]).await.unwrap();
            assert_eq!(answer.status, 200);
            answer.json()["caller"] == caller
        })
        .await;
    }
    let plan = zone.plan("zone-egress");
    let inspected = XdsType::ALL
        .into_iter()
        .flat_map(|kind| after.of(kind).iter().map(move |(_, resource)| (kind, resource)));
    let inspected: Value = inspected
        .map(|(kind, resource)| ursa_zone_cp::inspection::redact_keys(kind, resource).unwrap())
        .collect();
    for shown in [
        envoys[1].admin("/config_dump").await,
        inspected.to_string(),
        format!("{plan:?}"),
        json!(plan).to_string(),
    ] {
        assert!(shown.contains("eu-west-1") && !shown.contains("secret-of-"));
    }
    assert!(
        !envoys[1].admin("/clusters").await.contains("169.254."),
        "no cluster leads to a metadata address"
    );

    // Only build this configuration. Do not give it to an Envoy, which would call the instance metadata service.
    let config = json!({"url": url, "region": "eu-west-1", "credentials": {"type": "MachineRole"}});
    let spec = json!({"match": {"port": 80, "protocol": "http"}, "extension": {"type": "AWSLambda", "config": config}});
    zone.put_policy(Kind::MeshExternalService, "aws", spec);
    let by_role = changed(&after, &zone.snapshot("zone-egress", &encoder));
    assert!(matches!(by_role[..], [(XdsType::Route, _)]), "{by_role:?}");
}
