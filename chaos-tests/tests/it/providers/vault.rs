//! Tests Vault as the signer of three zones' CAs. One zone has a Vault token, and the other two log in.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ursa_harness::client::{HttpTarget, TlsTrustRoots};
use ursa_harness::processes::{ProcessFleet, ProcessSpec};

use super::*;

const POLICY: &str = r#"path "pki/issuer/default/sign-intermediate" { capabilities = ["update"] }"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs vault on the PATH"]
async fn vault_signs_and_renews_cas_and_its_outage_is_tolerated() {
    in_folder(scenario).await;
}

async fn scenario(dir: &Path) -> anyhow::Result<()> {
    let fleet = ProcessFleet::new(dir)?;
    let (vault, extras) = start_vault(&fleet, dir).await?;
    let mesh = start(dir, extras).await?;
    let loads = mesh.load(patience::scaled(SOON));
    let provider = json!({"type": "Extension", "extension": {"name": "vault", "config": {"caLifetime": "1m"}}});
    put_identity(&mesh, json!({"provider": provider})).await?;
    status_says(&mesh, "policy must allow update").await?;

    call(&vault, "sys/policies/acl/ursa", json!({"policy": POLICY})).await?;
    let first = all_issue(&mesh, &[]).await?;
    let root = vault.get("/v1/pki/ca/pem").await?.success()?.text();
    let trusts = mesh.global().get_json("/meshes/default/meshtrusts").await?.to_string();
    ensure!(trusts.contains(root.lines().nth(1).unwrap()), "no MeshTrust has Vault's root");
    let renewed = all_issue(&mesh, &first).await?;

    let provider = json!({"type": "Extension", "extension": {"name": "vault"}});
    put_identity(&mesh, json!({"provider": provider})).await?;
    let look = async || {
        let cas = all_issue(&mesh, &renewed).await?;
        let is_lasting = |ca: &Value| ca["notBefore"].as_str().map(|at| &at[..10]) != ca["notAfter"].as_str().map(|at| &at[..10]);
        Ok(PollOutcome::when(cas.iter().all(is_lasting), (), || format!("{cas:?}")))
    };
    wait_through("the CAs have the default lifetime", patience::scaled(SOON), POLL_INTERVAL, look).await?;

    vault.put("/v1/sys/seal", &json!({})).await?.success()?;
    let provider = json!({"type": "Extension", "extension": {"name": "vault", "config": {"caLifetime": "48h"}}});
    put_identity(&mesh, json!({"provider": provider})).await?;
    status_says(&mesh, "Vault is sealed").await?;
    for zone in mesh.zones() {
        zone.kill().await?;
        zone.start_again().await?;
    }
    all_issue(&mesh, &[]).await?;
    none_failed(loads).await?;
    calls_get(&mesh, 200).await
}

async fn call(vault: &TestHttpClient, path: &str, body: Value) -> anyhow::Result<Value> {
    let answer = vault.post(&format!("/v1/{path}"), &body).await?.success()?;
    Ok(answer.json().unwrap_or_default())
}

/// Starts a Vault with a root CA. Returns its client and the zones' settings. The Vault policy that the zones need does not exist yet.
async fn start_vault(fleet: &ProcessFleet, dir: &Path) -> anyhow::Result<(TestHttpClient, BenchMeshOptions)> {
    run(dir, "vault version")?;
    let (ip, ca_file) = (crate::address(), dir.join("vault-ca.pem"));
    let flags = ["server", "-dev", "-dev-tls", "-dev-no-store-token", "-dev-root-token-id=root"];
    let server = flags.into_iter().fold(ProcessSpec::new("vault", "vault"), ProcessSpec::arg);
    let server = server.opt("-dev-tls-san", ip).opt("-dev-tls-cert-dir", dir.display());
    fleet.start(server.opt("-dev-listen-address", format!("{ip}:8200")))?;
    let mounted = async || {
        let vault = TestHttpClient::new(HttpTarget::Tls((ip, 8200).into(), TlsTrustRoots::from_ca_file(&ca_file)?)).with_token("root");
        call(
            &vault,
            "sys/mounts/pki",
            json!({"type": "pki", "config": {"max_lease_ttl": "8760h"}}),
        )
        .await?;
        Ok(PollOutcome::Ready(vault))
    };
    let (vault, _) = wait_through("Vault answers", patience::scaled(SOON), POLL_INTERVAL, mounted).await?;
    call(
        &vault,
        "pki/root/generate/internal",
        json!({"common_name": "Company", "ttl": "8760h"}),
    )
    .await?;

    let token = call(&vault, "auth/token/create", json!({"policies": ["ursa"]})).await?;
    std::fs::write(
        dir.join("token"),
        format!("{}\r\n", token["auth"]["client_token"].as_str().unwrap()),
    )?;
    let public_key = write_jwt(dir)?;
    call(&vault, "sys/auth/jwt", json!({"type": "jwt"})).await?;
    call(&vault, "auth/jwt/config", json!({"jwt_validation_pubkeys": [public_key]})).await?;
    let role = json!({"role_type": "jwt", "user_claim": "sub", "bound_subject": "zone", "token_policies": ["ursa"]});
    call(&vault, "auth/jwt/role/zones", role).await?;

    let address = format!("https://{ip}:8200");
    let by_token = json!({"address": address, "ca_file": ca_file, "token_file": dir.join("token")});
    let by_login = json!({"address": address, "ca_file": ca_file, "role": "zones", "auth_mount": "jwt", "jwt_file": dir.join("jwt")});
    let zones = [by_token, by_login.clone(), by_login].map(|settings| [("vault".to_owned(), settings)].into_iter().collect());
    Ok((
        vault,
        BenchMeshOptions {
            zones,
            ..BenchMeshOptions::default()
        },
    ))
}

/// Writes the file `jwt`, and returns the public key that checks it.
fn write_jwt(dir: &Path) -> anyhow::Result<String> {
    let parts = [json!({"alg": "RS256"}), json!({"sub": "zone", "nbf": 1, "exp": u32::MAX})];
    let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    std::fs::write(dir.join("signed"), &signed)?;
    run(dir, "openssl genrsa -out jwt.key 2048")?;
    let signature = URL_SAFE_NO_PAD.encode(run(dir, "openssl dgst -sha256 -sign jwt.key signed")?);
    std::fs::write(dir.join("jwt"), format!("{signed}.{signature}"))?;
    Ok(String::from_utf8(run(dir, "openssl rsa -in jwt.key -pubout")?)?)
}

async fn status_says(mesh: &RolloutBenchMesh, text: &str) -> anyhow::Result<()> {
    for zone in mesh.zones() {
        let look = async || {
            let identities = zone.api().get_json("/meshes/default/meshidentities").await?.to_string();
            Ok(PollOutcome::when(identities.contains(text), (), || identities))
        };
        wait_through(&format!("the status says {text:?}"), patience::scaled(SOON), POLL_INTERVAL, look).await?;
    }
    Ok(())
}

/// Waits until both proxies of each zone have accepted a certificate from a CA that is not in `earlier`. Returns these new CAs.
async fn all_issue(mesh: &RolloutBenchMesh, earlier: &[Value]) -> anyhow::Result<Vec<Value>> {
    let look = async || {
        let survey = mesh.global().get_json("/meshes/default/_authorities").await?;
        let zones = survey["zones"].as_array().into_iter().flatten();
        let current = zones.filter(|zone| zone["behind"]["count"] == 0 && zone["offline"]["count"] == 0);
        let identities = current.flat_map(|zone| zone["identities"].as_array().into_iter().flatten());
        let issuing = identities.filter(|identity| identity["identity"] == "company" && identity["certificates"] == 2);
        let cas: Vec<Value> = issuing
            .map(|identity| identity["ca"].clone())
            .filter(|ca| !earlier.contains(ca))
            .collect();
        Ok(PollOutcome::when(cas.len() == 3, cas, || survey.to_string()))
    };
    Ok(wait_through(
        "all proxies have certificates of a new CA",
        patience::scaled(SOON),
        POLL_INTERVAL,
        look,
    )
    .await?
    .0)
}
