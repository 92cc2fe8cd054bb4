//! The zone `east` on loopback, run by Kuma or by Ursa. Both use the same addresses, so only one runs at a time.
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::{Value, json};
use tempfile::TempDir;
use ursa_harness::builder::{MeshBuilder, TestMeshPaths, TokenIssuer, port};
use ursa_harness::client::{HttpTarget, TestHttpClient};
use ursa_harness::processes::wait::until;
use ursa_harness::processes::{ProcessFleet, ProcessSpec};
use ursa_migrate::MigrationResult;
use ursa_model::{Kind, kuma_tags, labels};
use ursa_test_kit::patience::deadline;

use super::address;
use super::meshes::PROXIES;

const MESH: &str = "/meshes/default";

async fn put(api: &TestHttpClient, resource: &Value) -> anyhow::Result<()> {
    let answer = api.put(&path(resource), resource).await?;
    anyhow::ensure!(answer.status.is_success(), "{}: {}", path(resource), answer.text());
    Ok(())
}

fn path(resource: &Value) -> String {
    let kind = ursa_model::kind::ALL.iter().find(|kind| resource["type"] == kind.to_string());
    let list = kind.map_or("traffic-permissions", |kind| kind.descriptor().path);
    let mesh = if resource["mesh"] == "default" { MESH } else { "" };
    format!("{mesh}/{list}/{}", resource["name"].as_str().unwrap())
}

pub struct KumaFixture {
    _fleet: ProcessFleet,
    api: TestHttpClient,
    program: PathBuf,
    data: TempDir,
}

impl KumaFixture {
    pub async fn start(program: &Path) -> anyhow::Result<Self> {
        let data = tempfile::tempdir()?;
        let fleet = ProcessFleet::new(data.path())?;
        let spec = ursa_harness::kuma::control_plane(program, "kuma", data.path())
            .env("KUMA_MULTIZONE_ZONE_NAME", "east")
            .env("KUMA_STORE_CACHE_ENABLED", "false")
            .env("KUMA_DP_SERVER_AUTHN_DP_PROXY_TYPE", "none")
            .env("KUMA_DP_SERVER_HDS_ENABLED", "false")
            .env("KUMA_XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL", "1s");
        fleet.start(spec)?;
        fleet.wait_ready("kuma", deadline()).await?;
        let api = TestHttpClient::new(HttpTarget::Tcp((Ipv4Addr::LOCALHOST, ursa_harness::kuma::API).into())).with_deadline(deadline());
        until("Kuma's API", async || Ok(api.get_json("/meshes").await?)).await?;
        Ok(Self {
            _fleet: fleet,
            api,
            program: program.to_owned(),
            data,
        })
    }

    async fn list(&self, paths: &[&str]) -> anyhow::Result<Vec<Value>> {
        let mut all = Vec::new();
        for path in paths {
            all.extend(self.api.get_json(path).await?["items"].as_array().context("a list")?.clone());
        }
        Ok(all)
    }

    /// Deletes all permissions, and stores these resources. Returns Kuma's export of the result.
    pub async fn replace(&self, resources: &[Value]) -> anyhow::Result<Vec<Value>> {
        let lists = [
            "/traffic-permissions",
            "/meshtrafficpermissions",
            "/meshes",
            "/dataplanes",
            "/meshes/default/secrets",
        ];
        for permission in self.list(&lists[..2]).await? {
            self.api.delete(&path(&permission)).await?.success()?;
        }
        for resource in resources {
            put(&self.api, resource).await?;
        }
        self.list(&lists).await
    }

    /// Returns the configuration of Envoy that Kuma builds for a proxy from its present resources.
    pub async fn config(&self, proxy: &str) -> anyhow::Result<Value> {
        Ok(self.api.get_json(&format!("{MESH}/dataplanes/{proxy}/_config")).await?)
    }

    /// Starts a sidecar for each stored Dataplane. They run until the result is dropped.
    pub async fn start_sidecars(&self, envoy: &Path) -> anyhow::Result<ProcessFleet> {
        let folder = self.data.path().join("sidecars");
        std::fs::create_dir(&folder)?;
        let fleet = ProcessFleet::new(&folder)?;
        for (number, readiness) in (0..PROXIES).zip(9920_u16..) {
            let name = format!("p{number}");
            let spec = ProcessSpec::new(&name, self.program.with_file_name("kuma-dp"))
                .arg("run")
                .arg("--dns-enabled=false")
                .opt("--cp-address", format!("https://localhost:{}", port::DP_SERVER))
                .opt("--ca-cert-file", self.data.path().join("kuma/kuma-cp.crt").display())
                .opt("--name", &name)
                .opt("--mesh", "default")
                .opt("--binary-path", envoy.display())
                .opt("--concurrency", 1)
                .opt("--work-dir", folder.join(&name).display())
                .env("KUMA_READINESS_PORT", readiness.to_string())
                .env("KUMA_APPLICATION_PROBE_PROXY_PORT", "0")
                .ready_at((Ipv4Addr::LOCALHOST, readiness).into(), "/ready");
            fleet.start(spec)?;
        }
        for name in fleet.names() {
            fleet.wait_ready(&name, deadline()).await?;
            until("Kuma knows the sidecar", async || self.config(&name).await).await?;
        }
        Ok(fleet)
    }
}

/// Issues tokens that name the tags which a proxy had in Kuma.
struct TagIssuer<'a>(&'a TestHttpClient, &'a Value);

impl TokenIssuer for TagIssuer<'_> {
    async fn issue(&self, kind: &str, claims: &Value) -> anyhow::Result<String> {
        let mut claims = claims.clone();
        claims["tags"] = json!({kuma_tags::LABEL: [self.1["labels"][kuma_tags::LABEL]]});
        self.0.issue(kind, &claims).await
    }
}

pub struct UrsaFixture {
    fleet: ProcessFleet,
    global: TestHttpClient,
    _data: TempDir,
}

impl UrsaFixture {
    /// Starts the control planes, applies the converted resources, and starts a sidecar for each Dataplane.
    pub async fn start(bin: &Path, envoy: &Path, migration: &MigrationResult) -> anyhow::Result<Self> {
        let data = tempfile::tempdir()?;
        let fleet = ProcessFleet::new(data.path())?;
        let builder = MeshBuilder::new(TestMeshPaths {
            bin: bin.to_owned(),
            envoy: envoy.to_owned(),
            data: data.path().to_owned(),
        });
        let (global_ip, zone_ip) = (Ipv4Addr::new(127, 0, 2, 1), Ipv4Addr::new(127, 0, 2, 2));
        fleet.start(builder.control_plane(None, "global", global_ip).spec()?)?;
        fleet.wait_ready("global", deadline()).await?;
        let global = builder.api("global", global_ip, &builder.ca_file("global"))?;
        let mut resources = Vec::from_iter(&migration.resources);
        resources.sort_by_key(|new| (new.kind != Kind::Mesh, new.kind != Kind::Secret, new.kind == Kind::Dataplane));
        let (of_zone, of_global): (Vec<_>, Vec<_>) = resources
            .into_iter()
            .partition(|new| matches!(new.kind, Kind::Dataplane | Kind::MeshService));
        for new in of_global {
            put(&global, &new.document()).await?;
        }
        let token = builder.zone_token(&global, "east", "east").await?;
        let node = builder.control_plane(Some("east"), "east", zone_ip);
        fleet.start(
            node.global([(global_ip, port::KDS).into()], &builder.ca_file("global"), &token)
                .spec()?,
        )?;
        fleet.wait_ready("east", deadline()).await?;
        let zone = builder.api("east", zone_ip, &builder.ca_file("east"))?;
        for new in of_zone {
            let mut document = new.document();
            if new.kind == Kind::Dataplane {
                let sidecar = builder.sidecar("east", &new.name, address(&new.name), &document)?;
                fleet.start(
                    sidecar
                        .spec(&TagIssuer(&zone, &document), &[zone_ip], &builder.ca_file("east"))
                        .await?,
                )?;
            } else {
                document["labels"][labels::ORIGIN] = json!("zone");
                until("the zone takes the service", async || put(&zone, &document).await).await?;
            }
        }
        for name in fleet.names() {
            fleet.wait_ready(&name, deadline()).await?;
        }
        Ok(Self {
            fleet,
            global,
            _data: data,
        })
    }

    pub async fn check_at_rest(&self) -> Result<(), String> {
        ursa_harness::at_rest::check(std::slice::from_ref(&self.global), &[], &self.fleet.admin_sockets()).await
    }
}
