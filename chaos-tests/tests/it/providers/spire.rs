//! Tests sidecars that get their certificates from a SPIRE agent. All sidecars run as the same user, so each Envoy selects its certificate
//! by SPIFFE ID.

use std::os::unix::fs::MetadataExt;

use ursa_harness::processes::{ProcessFleet, ProcessSpec};

use super::*;

const SERVICE: &str = "spiffe://example.org/workload/svc-0";
const CALLER: &str = "spiffe://example.org/workload/svc-1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs spire-server and spire-agent on the PATH"]
async fn spire_issues_and_renews_the_certificates() {
    in_folder(scenario).await;
}

async fn scenario(dir: &Path) -> anyhow::Result<()> {
    let fleet = ProcessFleet::new(dir)?;
    start_spire(&fleet, dir).await?;
    let sidecars = vec![format!("--spire-socket-path={}/agent.sock", dir.display())];
    let mesh = start(
        dir,
        BenchMeshOptions {
            sidecars,
            ..BenchMeshOptions::default()
        },
    )
    .await?;
    let spire = json!({"spiffeID": {"trustDomain": "example.org"}, "provider": {"type": "Spire", "spire": {}}});
    put_identity(&mesh, spire).await?;
    // Calls are denied at first, because the mesh's permission allows only the zones' trust domains, and not SPIRE's.
    calls_get(&mesh, 403).await?;
    let rules = json!([{"default": {"allow": [{"spiffeID": {"type": "Exact", "value": CALLER}}]}}]);
    let permission = json!({"type": "MeshTrafficPermission", "mesh": "default", "name": "all", "spec": {"rules": rules}});
    put(mesh.global(), "/meshes/default/meshtrafficpermissions/all", &permission).await?;
    calls_get(&mesh, 200).await?;

    let loads = mesh.load(patience::scaled(SOON));
    let zone = mesh.zones().next().unwrap();
    let serial = async || {
        let certificates = zone.api().get_json("/meshes/default/dataplanes/svc-0-0/certs").await?;
        ensure!(certificates.to_string().contains(SERVICE), "{certificates}");
        Ok(certificates["certificates"][0]["cert_chain"][0]["serial_number"].clone())
    };
    let first = serial().await?;
    let renewed = async || Ok(PollOutcome::when(serial().await? != first, (), || first.to_string()));
    wait_through("the agent renews the certificate", patience::scaled(SOON), POLL_INTERVAL, renewed).await?;
    none_failed(loads).await?;

    zone.fleet().signal("svc-0-0", nix::sys::signal::Signal::SIGTERM)?;
    zone.fleet().wait_gone("svc-0-0", patience::scaled(SOON)).await?;
    zone.fleet().restart("svc-0-0")?;
    zone.fleet().wait_ready("svc-0-0", patience::scaled(SOON)).await?;
    calls_get(&mesh, 200).await
}

async fn start_spire(fleet: &ProcessFleet, dir: &Path) -> anyhow::Result<()> {
    run(dir, "spire-agent --version")?;
    let (ip, at) = (crate::address(), dir.display());
    let server = format!(
        r#"server {{
  bind_address = "{ip}"
  bind_port = 8081
  socket_path = "{at}/server.sock"
  trust_domain = "example.org"
  data_dir = "{at}/server"
  default_x509_svid_ttl = "30s"
}}
plugins {{
  DataStore "sql" {{ plugin_data {{ database_type = "sqlite3", connection_string = "{at}/spire.sqlite3" }} }}
  KeyManager "memory" {{ plugin_data {{}} }}
  NodeAttestor "join_token" {{ plugin_data {{}} }}
}}"#
    );
    let agent = format!(
        r#"agent {{
  server_address = "{ip}"
  server_port = 8081
  socket_path = "{at}/agent.sock"
  trust_domain = "example.org"
  data_dir = "{at}/agent"
  insecure_bootstrap = true
}}
plugins {{
  KeyManager "memory" {{ plugin_data {{}} }}
  NodeAttestor "join_token" {{ plugin_data {{}} }}
  WorkloadAttestor "unix" {{ plugin_data {{}} }}
}}"#
    );
    let program = |name: &str, config: String| {
        let file = dir.join(format!("{name}.conf"));
        std::fs::write(&file, config).map(|()| ProcessSpec::new(name, name).arg("run").opt("-config", file.display()))
    };
    fleet.start(program("spire-server", server)?)?;
    let socket = format!("-socketPath {at}/server.sock");
    let generated = async || {
        Ok(PollOutcome::Ready(run(
            dir,
            &format!("spire-server token generate -output json {socket}"),
        )?))
    };
    let token: Value = serde_json::from_slice(
        &wait_through("SPIRE's server answers", patience::scaled(SOON), POLL_INTERVAL, generated)
            .await?
            .0,
    )?;
    let (token, user) = (token["value"].as_str().context("no join token")?, dir.metadata()?.uid());
    for id in [SERVICE, CALLER] {
        let parent = format!("spiffe://example.org/spire/agent/join_token/{token}");
        run(
            dir,
            &format!("spire-server entry create {socket} -parentID {parent} -spiffeID {id} -selector unix:uid:{user}"),
        )?;
    }
    fleet.start(program("spire-agent", agent)?.opt("-joinToken", token))?;
    let fetched = async || {
        Ok(PollOutcome::Ready(run(
            dir,
            &format!("spire-agent api fetch x509 -socketPath {at}/agent.sock"),
        )?))
    };
    wait_through("SPIRE's agent has certificates", patience::scaled(SOON), POLL_INTERVAL, fetched)
        .await
        .map(drop)
}
