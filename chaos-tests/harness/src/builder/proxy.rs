//! The token and the command of a sidecar or a zone ingress.
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::Context as _;
use serde_json::{Value, json};

use super::{MeshBuilder, MeshComponent, TokenIssuer, port};
use crate::MESH;
use crate::processes::ProcessSpec;

/// Describes a sidecar or a zone ingress. [`ProxyBuilder::spec`] returns how to start it.
#[derive(Debug)]
#[must_use]
pub struct ProxyBuilder<'a> {
    builder: &'a MeshBuilder,
    spec: ProcessSpec,
    claims: Value,
    readiness: SocketAddr,
}

impl MeshBuilder {
    /// Writes `dataplane` into a file, and describes the process `name` as its sidecar.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn sidecar(&self, zone: &str, name: &str, ip: Ipv4Addr, dataplane: &Value) -> anyhow::Result<ProxyBuilder<'_>> {
        self.sidecar_from_file(zone, name, ip, &self.write(self.config_file(name), &dataplane.to_string())?)
    }

    /// Describes the process `name` as the sidecar of the Dataplane in `file`.
    ///
    /// # Errors
    /// If the file cannot be read or is not YAML.
    pub fn sidecar_from_file(&self, zone: &str, name: &str, ip: Ipv4Addr, file: &Path) -> anyhow::Result<ProxyBuilder<'_>> {
        let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        let dataplane: Value = serde_saphyr::from_str(&text).with_context(|| format!("{} is not valid YAML", file.display()))?;
        let spec = ProcessSpec::new(name, self.program(&MeshComponent::proxies(zone), "dataplane")).arg("run");
        Ok(ProxyBuilder {
            builder: self,
            spec: spec.opt("--dataplane-file", file.display()),
            claims: json!({"mesh": MESH, "name": dataplane["name"], "workload": dataplane["labels"]["kuma.io/workload"]}),
            readiness: (ip, port::READINESS).into(),
        })
    }

    /// Describes the process `name` as a zone ingress at `ip`, whose Dataplane has the name `dataplane`.
    pub fn ingress(&self, zone: &str, name: &str, ip: Ipv4Addr, dataplane: &str) -> ProxyBuilder<'_> {
        let mut spec = ProcessSpec::new(name, self.program(&MeshComponent::proxies(zone), "zone-ingress")).arg("run");
        if let Some(relay) = self.options.relays.get(zone) {
            spec = spec.opt("--relay", relay);
        }
        // This tag allows the ingress to publish the zone's address.
        let tags = json!({"kuma.io/listener-zoneingress": ["enabled"]});
        ProxyBuilder {
            builder: self,
            spec: spec.opt("--name", dataplane).opt("--mesh", MESH).opt("--address", ip),
            claims: json!({"mesh": MESH, "name": dataplane, "workload": "zone-ingress", "tags": tags}),
            readiness: (ip, port::READINESS).into(),
        }
    }
}

impl ProxyBuilder<'_> {
    /// Sets the address of the readiness probe, for proxies that share an IP address.
    pub fn readiness(mut self, address: impl Into<SocketAddr>) -> Self {
        self.readiness = address.into();
        self
    }

    /// Adds flags to the command.
    pub fn flags(mut self, flags: &[&str]) -> Self {
        self.spec.args.extend(flags.iter().map(ToString::to_string));
        self
    }

    /// Makes this ingress also the egress of its zone.
    pub fn with_egress(mut self) -> Self {
        self.claims["tags"]["kuma.io/listener-zoneegress"] = json!(["enabled"]);
        self.flags(&["--egress-port", &port::EGRESS.to_string()])
    }

    /// Gets a token from `issuer`, and returns how to start the proxy. `nodes` and `ca_file` belong to its zone's control plane.
    ///
    /// # Errors
    /// If there is no token in time, or it cannot be saved.
    pub async fn spec(self, issuer: &impl TokenIssuer, nodes: &[Ipv4Addr], ca_file: &Path) -> anyhow::Result<ProcessSpec> {
        let Self {
            builder,
            spec,
            claims,
            readiness,
        } = self;
        let token_file = builder.save_token(issuer, &spec.name, "dataplane", claims).await?;
        let addresses = Vec::from_iter(nodes.iter().map(|ip| format!("https://{ip}:{}", port::DP_SERVER)));
        let work_dir = builder.path(&spec.name);
        Ok(spec
            .opt("--cp-address", addresses.join(","))
            .opt("--ca-cert-file", ca_file.display())
            .opt("--dataplane-token-file", token_file.display())
            .opt("--envoy", builder.paths.envoy.display())
            // Give each Envoy one worker thread, because there are more Envoys than cores.
            .opt("--concurrency", 1)
            .opt("--work-dir", work_dir.display())
            .opt("--readiness-address", readiness.ip())
            .opt("--readiness-port", readiness.port())
            .ready_at(readiness, "/ready"))
    }
}
