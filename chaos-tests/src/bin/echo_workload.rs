//! `echo-workload`: the demo's application, see [`ursa_harness::echo`]. Runs until SIGTERM or Ctrl-C. It can also serve and call in gRPC and TCP.
use std::net::SocketAddr;

use anyhow::Context as _;
use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};
use ursa_harness::echo::{EchoConfig, EchoWorkload};
use ursa_test_kit::workloads::{CallSpec, WorkloadClient, WorkloadProtocol, WorkloadServer};

/// A small HTTP server that responds with its instance, its zone and the caller's authenticated identity.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    #[command(flatten)]
    serve: Option<Serve>,
    /// Call grpc://HOST:PORT or tcp://HOST:PORT once instead, and print the instance that answers.
    #[arg(long, value_name = "URL", exclusive = true)]
    call: Option<String>,
}

#[derive(Debug, clap::Args)]
struct Serve {
    /// Address and port to listen on.
    #[arg(long)]
    listen: SocketAddr,
    /// Name of this instance.
    #[arg(long)]
    instance: String,
    /// Zone that it runs in.
    #[arg(long)]
    zone: String,
    /// Serve `grpc` or `tcp` instead of HTTP.
    #[arg(long, value_parser = protocol)]
    protocol: Option<WorkloadProtocol>,
}

fn protocol(name: &str) -> anyhow::Result<WorkloadProtocol> {
    match name {
        "grpc" => Ok(WorkloadProtocol::Grpc),
        "tcp" => Ok(WorkloadProtocol::Tcp),
        _ => anyhow::bail!("the protocol must be grpc or tcp"),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    match (args.serve, args.call) {
        (_, Some(url)) => call(&url).await,
        (Some(settings), None) => serve(settings).await,
        (None, None) => anyhow::bail!("give --listen, --instance and --zone, or --call"),
    }
}

async fn call(url: &str) -> anyhow::Result<()> {
    let (scheme, host) = url
        .split_once("://")
        .context("the URL must be grpc://HOST:PORT or tcp://HOST:PORT")?;
    let address = tokio::net::lookup_host(host).await?.find(SocketAddr::is_ipv4);
    let caller = WorkloadClient::start(protocol(scheme)?, address.context("the host has no IPv4 address")?).await;
    let outcome = caller.call(CallSpec::default()).await;
    anyhow::ensure!(outcome.is_ok(), "{outcome:?}");
    println!("{}", outcome.instance.unwrap_or_default());
    Ok(())
}

async fn serve(settings: Serve) -> anyhow::Result<()> {
    let Serve {
        listen,
        instance,
        zone,
        protocol,
    } = settings;
    let mut terminate = signal(SignalKind::terminate())?;
    let stopped = async {
        tokio::select! {
            _asked = terminate.recv() => Ok(()),
            asked = tokio::signal::ctrl_c() => asked,
        }
    };
    if let Some(protocol) = protocol {
        let _server = WorkloadServer::start(instance, protocol, listen).await.without_record();
        return Ok(stopped.await?);
    }
    let workload = EchoWorkload::start(EchoConfig { listen, instance, zone }).await;
    let workload = workload.with_context(|| format!("cannot listen on {listen}"))?;
    println!("listening on {}", workload.address());
    stopped.await?;
    workload.stop().await;
    Ok(())
}
