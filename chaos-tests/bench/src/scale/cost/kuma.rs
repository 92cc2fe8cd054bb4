//! Starts Kuma's control planes for [`super`], in universal mode with the memory store and default settings.
//!
//! Kuma's servers listen on every address of the machine, so each process needs its own ports. Source:
//! `pkg/config/app/kuma-cp/kuma-cp.defaults.yaml` in Kuma's repository.
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::Context as _;
use ursa_harness::client::{HttpTarget, TestHttpClient, TlsTrustRoots};
use ursa_harness::processes::{ProcessFleet, ports};

use super::{Planes, START, ZONES, Zone};

/// The address of Kuma's servers. Kuma treats callers from this address as administrators.
const ADDRESS: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// Each Kuma process gets `PORTS` consecutive ports. The ports of the first process start at `FIRST`.
const FIRST: u16 = 25_600;
const PORTS: u16 = 10;

/// The ports of a process.
struct Ports {
    first: u16,
}

impl Ports {
    fn of(process: u16) -> Self {
        Self {
            first: FIRST + process * PORTS,
        }
    }

    fn at(&self, server: Server) -> SocketAddr {
        (ADDRESS, self.first + server as u16).into()
    }
}

#[derive(Clone, Copy)]
enum Server {
    Api,
    ApiTls,
    Diagnostics,
    Proxies,
    Zones,
    OtherNodes,
}

pub(super) async fn start(program: &Path, bin: &Path, data: &Path) -> anyhow::Result<Planes> {
    std::fs::create_dir_all(data).with_context(|| format!("cannot make {}", data.display()))?;
    let fleet = ProcessFleet::new(data)?;
    let program = program
        .canonicalize()
        .with_context(|| format!("{} is missing", program.display()))?;
    certificate(bin, fleet.dir()).await?;
    let pki = fleet.dir().join("server");
    let process = async |number: u16, name: &str, settings: &[(&str, String)]| {
        let own = Ports::of(number);
        let servers = [
            (Server::Api, "KUMA_API_SERVER_HTTP_PORT"),
            (Server::ApiTls, "KUMA_API_SERVER_HTTPS_PORT"),
            (Server::Diagnostics, "KUMA_DIAGNOSTICS_SERVER_PORT"),
            (Server::Proxies, "KUMA_DP_SERVER_PORT"),
            (Server::Zones, "KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT"),
            (Server::OtherNodes, "KUMA_INTER_CP_SERVER_PORT"),
        ];
        ports::require_free(servers.map(|(server, _)| (own.at(server), name)))?;
        let mut spec = ursa_harness::kuma::control_plane(&program, name, fleet.dir())
            .env("KUMA_API_SERVER_HTTP_INTERFACE", ADDRESS.to_string())
            .env("KUMA_API_SERVER_HTTPS_INTERFACE", ADDRESS.to_string())
            .env("KUMA_GENERAL_TLS_CERT_FILE", pki.join("node.crt").display().to_string())
            .env("KUMA_GENERAL_TLS_KEY_FILE", pki.join("node.key").display().to_string())
            .ready_at(own.at(Server::Diagnostics), "/ready");
        for (server, variable) in servers {
            spec = spec.env(variable, own.at(server).port().to_string());
        }
        for (variable, value) in settings {
            spec = spec.env(variable, value);
        }
        fleet.start(spec)?;
        fleet.wait_ready(name, START).await?;
        anyhow::Ok(own)
    };
    let ca_file = pki.join("ca.crt");
    let api = |ports: &Ports| TestHttpClient::new(HttpTarget::Tcp(ports.at(Server::Api)));
    let global = process(0, "global", &[("KUMA_MODE", "global".into())]).await?;
    let mut zones = Vec::new();
    for (number, name) in (1..).zip(ZONES) {
        let settings = [
            ("KUMA_MODE", "zone".into()),
            ("KUMA_MULTIZONE_ZONE_NAME", name.into()),
            (
                "KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS",
                format!("grpcs://{}", global.at(Server::Zones)),
            ),
            ("KUMA_MULTIZONE_ZONE_KDS_ROOT_CA_FILE", ca_file.display().to_string()),
        ];
        let own = process(number, name, &settings).await?;
        zones.push(Zone {
            name,
            api: api(&own),
            server: own.at(Server::Proxies),
            trust: TlsTrustRoots::from_ca_file(&ca_file)?,
            ca: std::fs::read_to_string(&ca_file)?,
        });
    }
    let version = tokio::process::Command::new(&program).arg("version").output().await?;
    Ok(Planes {
        is_kuma_2: [version.stdout, version.stderr].iter().any(|text| text.starts_with(b"Kuma: 2.")),
        global: api(&global),
        zones,
        fleets: vec![fleet],
    })
}

/// Creates a CA in `dir/ca` and a server certificate in `dir/server`. Kuma's own certificate is both a CA and a server
/// certificate, which many clients refuse.
async fn certificate(bin: &Path, dir: &Path) -> anyhow::Result<()> {
    let (ca, server, address) = (dir.join("ca"), dir.join("server"), ADDRESS.to_string());
    let commands = [
        vec!["pki".into(), "init".into(), "--out".into(), ca.clone().into_os_string()],
        vec![
            "pki".into(),
            "node".into(),
            "--ca".into(),
            ca.into_os_string(),
            "--id".into(),
            "1".into(),
            "--address".into(),
            address.into(),
            "--out".into(),
            server.into_os_string(),
        ],
    ];
    for arguments in commands {
        let done = tokio::process::Command::new(bin.join("global-cp")).args(arguments).output().await?;
        anyhow::ensure!(
            done.status.success(),
            "global-cp pki failed: {}",
            String::from_utf8_lossy(&done.stderr)
        );
    }
    Ok(())
}
