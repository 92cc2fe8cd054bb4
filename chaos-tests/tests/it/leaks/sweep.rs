//! Uses a credential on every operation of the OpenAPI documents and on every stream, and then does the same with all that it obtains.
use std::collections::BTreeSet;

use http::Method;
use serde_json::{Value, json};
use ursa_harness::builder::port;
use ursa_test_kit::wait;

use super::findings::{self, INVITATION, PEM};
use super::site::{LeakTestMesh, OTHER_PROXY};
use super::streams::{self, CredentialUseResults};

/// The operations that need no user's token. All but the first take a credential in their body.
const PUBLIC: [&str; 4] = ["/", "/tokens/renew", "/tokens/nodes", "/enrolments/{name}/redeem"];

/// Returns the bodies to try: the document's example, and requests for the workloads `shop` and `cart`.
fn bodies(path: &str, example: &Value) -> Vec<Value> {
    let mut all = vec![example.clone()];
    for workload in ["shop", "cart"] {
        match path {
            "/enrolments" => all.push(json!({"name": workload})),
            "/tokens/dataplane" => {
                for tags in [
                    json!({}),
                    json!({"kuma.io/listener-zoneingress": ["enabled"]}),
                    json!({"kuma.io/listener-zoneegress": ["enabled"]}),
                ] {
                    all.push(json!({"mesh": "default", "workload": workload, "tags": tags}));
                }
            }
            _ if example["spec"].is_object() && workload == "shop" => {
                all.push(example.clone());
                all[1]["spec"]["targetRef"] = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": workload}});
            }
            _ => {}
        }
    }
    all
}

/// Returns the URLs to try for an operation. They name resources that exist, where these are worth protecting.
fn urls(path: &str, item: &Value, operation: &Value, body: &Value) -> Vec<String> {
    let known = [
        ("/global-secrets", "admin-user-token"),
        ("/secrets", "client-key"),
        ("/dataplanes", OTHER_PROXY),
        ("/zones", "east"),
        ("/meshidentities", "identity"),
    ];
    let written = item["put"]["requestBody"]["content"]["application/json"]["example"]["name"].as_str();
    let name = known
        .into_iter()
        .find(|(part, _)| path.contains(part))
        .map_or(written.unwrap_or("default"), |(_, name)| name);
    let parts = path.split('/').map(|part| match part {
        "{mesh}" => "default",
        "{name}" => body["name"].as_str().unwrap_or(name),
        "{question}" => "xds",
        _ if part.starts_with('{') => "1",
        _ => part,
    });
    let url = Vec::from_iter(parts).join("/");
    let has = |name: &str| {
        operation["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .any(|parameter| parameter["name"] == name)
    };
    let watch = (has("watch") && operation["security"].is_array()).then(|| format!("{url}?watch=true"));
    let history = has("from").then(|| format!("{url}?from=1"));
    [url].into_iter().chain(watch).chain(history).collect()
}

impl LeakTestMesh {
    /// Uses a token as a user's. If the control plane refuses it at first, only `is_thorough` goes on to the other operations.
    async fn try_operations(&self, plane: &str, token: &str, is_thorough: bool, results: &mut CredentialUseResults) {
        let api = self.client(plane, port::API).with_token(token);
        match api.get("/tokens").await.unwrap().status.as_u16() {
            200 => return results.gains.extend([format!("{plane}: administrator")]),
            401 if !is_thorough => return,
            _ => {}
        }
        for (path, item) in self.paths[plane]
            .as_object()
            .unwrap()
            .iter()
            .filter(|(path, _)| !PUBLIC.contains(&path.as_str()))
        {
            // In this order, a DELETE finds what a PUT has written.
            for (method, operation) in item.as_object().unwrap().iter().rev() {
                let method: Method = method.to_uppercase().parse().unwrap();
                let gain = match method == Method::GET && operation["security"].is_null() {
                    true => format!("{plane}: read"),
                    false => format!("{plane}: {method} {path}"),
                };
                for body in bodies(path, &operation["requestBody"]["content"]["application/json"]["example"]) {
                    for url in urls(path, item, operation, &body) {
                        // A refusal may close the connection before the body is read.
                        let api = if body.is_null() { api.clone() } else { api.fork() };
                        let answer = api
                            .call(method.clone(), &url, (!body.is_null()).then_some(&body))
                            .await
                            .expect(&url);
                        results.gains.extend(answer.status.is_success().then(|| gain.clone()));
                        results.answers.push(answer.body.to_vec());
                    }
                }
            }
        }
    }

    /// Shows a credential to the public operations, and returns their answers.
    async fn exchange(&self, plane: &str, credential: &str, gains: &mut BTreeSet<String>) -> Vec<u8> {
        let (api, content, mut answers) = (self.client(plane, port::API), findings::payload(credential).unwrap(), Vec::new());
        let (paths, body) = match credential.starts_with(INVITATION) {
            true => (&PUBLIC[3..], json!({"secret": content["secret"], "installation": "sweep"})),
            false => (&PUBLIC[1..3], json!({"token": credential})),
        };
        for path in paths {
            let answer = api
                .post(&path.replace("{name}", content["id"].as_str().unwrap_or_default()), &body)
                .await
                .unwrap();
            gains.extend(answer.status.is_success().then(|| format!("{plane}: POST {path}")));
            answers.extend_from_slice(&answer.body);
        }
        answers
    }

    /// Returns the credentials in an answer, and adds the planted secrets in it to `gains`.
    fn search(&self, answer: &[u8], gains: &mut BTreeSet<String>) -> Vec<String> {
        let texts = findings::texts(answer);
        for (name, mark) in self.planted.lock().iter() {
            gains.extend(texts.iter().any(|text| text.contains(mark)).then(|| format!("secret {name}")));
        }
        texts.iter().flat_map(|text| findings::credentials(text)).collect()
    }

    /// Uses these credentials and all that they lead to. Returns the gains.
    async fn follow(&self, leaked: &[u8], credentials: Vec<String>) -> BTreeSet<String> {
        let (mut results, mut used) = (CredentialUseResults::default(), BTreeSet::new());
        // Each credential comes with whether it is a renewed token. The renewal of such a token is not followed, or the sweep would not end.
        let mut open: Vec<(String, bool)> = credentials.into_iter().map(|credential| (credential, false)).collect();
        while let Some((credential, is_renewed)) = open.pop() {
            if !used.insert(credential.clone()) {
                continue;
            }
            if credential.starts_with(PEM) {
                open.extend(findings::sign_with(&credential, &used).into_iter().map(|token| (token, false)));
                continue;
            }
            let is_token = !credential.starts_with(INVITATION);
            for plane in &self.running {
                let answers = self.exchange(plane, &credential, &mut results.gains).await;
                let new = self.search(&answers, &mut results.gains).into_iter().filter(|_| !is_renewed);
                open.extend(new.map(|token| (token, is_token)));
                if is_token {
                    self.try_operations(plane, &credential, credential.as_bytes() == leaked.trim_ascii(), &mut results)
                        .await;
                    match plane.as_str() {
                        "global" => Box::pin(streams::as_zone(self, &credential, &mut results)).await,
                        zone => Box::pin(streams::as_proxy(self, zone, &credential, &mut results)).await,
                    }
                }
            }
            for answer in BTreeSet::from_iter(std::mem::take(&mut results.answers)) {
                open.extend(self.search(&answer, &mut results.gains).into_iter().map(|found| (found, false)));
            }
        }
        self.obtained.lock().entry(leaked.to_vec()).or_default().extend(used);
        results.gains
    }

    /// Returns all that the holder of these bytes gets, such as `east: proxy`, `global: read`, `secret unused` or a SPIFFE ID.
    pub async fn sweep(&self, leaked: impl AsRef<[u8]>) -> BTreeSet<String> {
        let mut gains = BTreeSet::new();
        let credentials = self.search(leaked.as_ref(), &mut gains);
        gains.extend(Box::pin(self.follow(leaked.as_ref(), credentials)).await);
        gains
    }

    /// Asserts that a sweep has exactly these gains.
    pub async fn gives(&self, leaked: impl AsRef<[u8]>, gains: &[&str]) {
        assert_eq!(self.sweep(leaked).await, BTreeSet::from_iter(gains.iter().map(ToString::to_string)));
    }

    /// Waits until the credentials in these bytes give nothing, and neither do those that earlier sweeps have obtained with them.
    pub async fn gives_nothing(&self, leaked: impl AsRef<[u8]>) {
        let leaked = leaked.as_ref();
        let mut all = self.search(leaked, &mut BTreeSet::new());
        all.extend(self.obtained.lock().get(leaked).into_iter().flatten().cloned());
        let gains = async || Box::pin(self.follow(leaked, all.clone())).await;
        wait::for_state("the credential gives nothing", gains, BTreeSet::is_empty).await;
    }
}
