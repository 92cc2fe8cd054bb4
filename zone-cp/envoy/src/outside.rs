//! Clusters of a zone egress: the servers behind a MeshExternalService, and TLS towards them.
//! Fails closed: if a server's certificate must be verified and cannot be, the egress does not connect.
//! Source: Kuma, `pkg/xds/topology/outbound.go` and `pkg/xds/envoy/tls/v3/tls.go`.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use envoy_types::pb::envoy::config::core::v3::{HttpUri, http_uri::HttpUpstreamType};
use serde::Serialize;
use ursa_model::{
    kind::mesh_external_service::{
        ExternalEndpoint, ExternalServiceMatch, ExternalServiceTls, MeshExternalService, SanMatchType, TlsVersion, VerificationMode,
    },
    url::HttpsUrl,
};
use ursa_policy::ParsedResource;
use ursa_zone_xds::message;

use super::{
    Builder, CONNECT_TIMEOUT,
    encode::duration,
    names,
    plan::{
        ClusterPlan, SdsSecret, TextMatch,
        cluster::{ClusterDiscovery, ExternalServer, ExternalServerTls, HttpVersion, TrustedCaSource, UpstreamHttp},
        protocol::HttpProtocol,
    },
    policy::failover,
};

/// Timeout of a request to a [`TokenServer`].
const TOKEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Builds the egress' cluster for an external service, and adds its secrets to the plan.
///
/// # Errors
/// Returns the reason why the cluster has no usable server.
pub(super) fn cluster(builder: &mut Builder<'_>, service: &ParsedResource<MeshExternalService>, name: &str) -> Result<ClusterPlan, String> {
    if let Some(function) = service.spec.function() {
        let url = function.map_err(|found| found.to_string())?.url;
        let mut spec = at_url(&url, &service.spec.matching.protocol);
        spec.tls = Some(ExternalServiceTls {
            enabled: true,
            ..service.spec.tls.clone().unwrap_or_default()
        });
        let resource = service.resource.clone();
        let mut cluster = cluster(builder, &ParsedResource { resource, spec }, name)?;
        let speaks_http2 = cluster.http.as_ref().is_some_and(|http| http.version == HttpVersion::Http2);
        cluster.server_tls.iter_mut().for_each(|tls| tls.offers_http2 = speaks_http2);
        return Ok(cluster);
    }
    if let Some(extension) = &service.spec.extension {
        return Err(format!("the extension {} does not exist here", extension.kind));
    }
    let tls = match service.spec.enabled_tls() {
        Some(tls) => Some(server_tls(builder, service, tls, name)?),
        None => None,
    };
    let servers = servers(&service.spec, tls.as_ref());
    if servers.is_empty() {
        return Err("it has no endpoints".into());
    }
    for endpoint in service.spec.endpoints.iter().filter(|e| builder.mesh.names.is_missing(&e.address)) {
        builder
            .plan
            .warn(format!("{name}: the name {} does not resolve in this zone", endpoint.address));
    }
    let protocol = HttpProtocol::parse(&service.spec.matching.protocol);
    let mut cluster = ClusterPlan {
        http: protocol.map(|protocol| UpstreamHttp::plain(protocol.version())),
        server_tls: tls,
        ..ClusterPlan::new(ClusterDiscovery::Outside(servers), CONNECT_TIMEOUT)
    };
    // Enable outlier detection. Without it, Envoy would not know when to fail over to the next priority.
    if service.spec.endpoints.len() > 1 {
        failover::limit(&mut cluster.breaker, false);
    }
    Ok(cluster)
}

/// Builds an external service with a single server at this URL.
fn at_url(url: &HttpsUrl, protocol: &str) -> MeshExternalService {
    MeshExternalService {
        matching: ExternalServiceMatch {
            protocol: protocol.into(),
            ..ExternalServiceMatch::default()
        },
        endpoints: vec![ExternalEndpoint {
            address: url.host.clone(),
            port: url.port.into(),
            priority: None,
        }],
        ..MeshExternalService::default()
    }
}

/// An OAuth2 token endpoint that an Envoy filter calls.
#[derive(Debug, Serialize)]
pub(super) struct TokenServer {
    cluster: String,
    url: String,
}

impl TokenServer {
    /// Adds the token server's cluster to the plan. `ca` has the PEM certificates that verify the server. Without `ca`, the system CAs of
    /// the proxy's machine are used.
    pub(super) fn connect(builder: &mut Builder<'_>, address: &str, ca: Option<&String>) -> Result<Self, String> {
        let url = HttpsUrl::parse(address).ok_or_else(|| format!("{address} is not an https:// URL"))?;
        let name = names::token_server(&url);
        let authorities = match (ca, builder.system_ca.as_deref()) {
            (Some(pem), _) => {
                let secret = names::authorities(&name);
                builder
                    .plan
                    .secrets
                    .insert(secret.clone(), SdsSecret::Authorities { pem: pem.clone() });
                TrustedCaSource::Secret(secret)
            }
            (None, Some(file)) => TrustedCaSource::File(file.to_owned()),
            (None, None) => return Err("the proxy's machine has no CA bundle: install ca-certificates there".into()),
        };
        let tls = ExternalServerTls {
            sni: dns_name(&url.host).unwrap_or_default().to_owned(),
            oldest: TlsVersion::V12,
            newest: TlsVersion::V13,
            authorities: Some(authorities),
            accepted: vec![TextMatch::Exact(url.host.clone())],
            certificate: None,
            renegotiates: false,
            offers_http2: false,
        };
        let members = ClusterDiscovery::Outside(servers(&at_url(&url, "http"), Some(&tls)));
        let cluster = ClusterPlan {
            server_tls: Some(tls),
            ..ClusterPlan::new(members, CONNECT_TIMEOUT)
        };
        builder.plan.clusters.insert(name.clone(), cluster);
        Ok(Self {
            cluster: name,
            url: address.to_owned(),
        })
    }

    pub(super) fn encode(&self) -> HttpUri {
        message!(HttpUri {
            uri: self.url.clone(),
            http_upstream_type: Some(HttpUpstreamType::Cluster(self.cluster.clone())),
            timeout: Some(duration(TOKEN_TIMEOUT)),
        })
    }
}

/// Returns a DNS name without its trailing dot, or `None` for an IP address.
fn dns_name(address: &str) -> Option<&str> {
    address.parse::<IpAddr>().is_err().then(|| address.trim_end_matches('.'))
}

fn servers(service: &MeshExternalService, tls: Option<&ExternalServerTls>) -> Vec<ExternalServer> {
    // Renumber the priorities, because Envoy requires them without gaps.
    let priorities: BTreeSet<u32> = service.endpoints.iter().map(|e| e.priority.unwrap_or(0)).collect();
    let rank = |priority: u32| (0..).zip(&priorities).find(|(_, p)| **p == priority).map_or(0, |(rank, _)| rank);
    let known_as = tls.map(|tls| tls.sni.as_str()).filter(|name| !name.is_empty());
    let default_port = if tls.is_some() { 443 } else { 80 };
    let server = |endpoint: &ExternalEndpoint| {
        let port = u16::try_from(endpoint.port).ok().filter(|port| *port != 0)?;
        let is_nowhere = endpoint
            .address
            .parse::<IpAddr>()
            .map_or(endpoint.address.is_empty(), |ip| ip.is_unspecified());
        if is_nowhere {
            return None;
        }
        let host = dns_name(&endpoint.address).or(known_as).map(|host| match port {
            port if port == default_port => host.to_owned(),
            port => format!("{host}:{port}"),
        });
        Some(ExternalServer {
            address: endpoint.address.clone(),
            port,
            priority: rank(endpoint.priority.unwrap_or(0)),
            host,
        })
    };
    let mut servers: Vec<ExternalServer> = service.endpoints.iter().filter_map(server).collect();
    servers.sort();
    servers.dedup();
    servers
}

fn server_tls(
    builder: &mut Builder<'_>,
    service: &ParsedResource<MeshExternalService>,
    tls: &ExternalServiceTls,
    name: &str,
) -> Result<ExternalServerTls, String> {
    let verification = tls.verification.clone().unwrap_or_default();
    let material = match builder.mesh.materials.get(service.resource.name()) {
        Some(found) => found.clone()?,
        None => Default::default(),
    };
    let addresses = service.spec.endpoints.iter().map(|endpoint| endpoint.address.as_str());
    let mut named = addresses.clone().filter_map(dns_name);
    let sni = verification.server_name.clone().or_else(|| named.next().map(str::to_owned));
    let authorities = match verification.mode {
        // Envoy checks a certificate's names only if it also checks the CA.
        VerificationMode::SkipCA | VerificationMode::SkipAll => None,
        VerificationMode::Secured | VerificationMode::SkipSAN => Some(match material.authorities {
            Some(pem) => {
                let secret = names::authorities(name);
                builder.plan.secrets.insert(secret.clone(), SdsSecret::Authorities { pem });
                TrustedCaSource::Secret(secret)
            }
            None => TrustedCaSource::File(
                builder
                    .system_ca
                    .as_deref()
                    .ok_or("the egress reports no system CA bundle; set tls.verification.caCert")?
                    .to_owned(),
            ),
        }),
    };
    let accepted = match (verification.mode, &verification.server_name) {
        (VerificationMode::Secured, Some(name)) => vec![TextMatch::Exact(name.clone())],
        (VerificationMode::Secured, None) => {
            let all: BTreeSet<&str> = addresses.map(|address| dns_name(address).unwrap_or(address)).collect();
            all.into_iter().map(|address| TextMatch::Exact(address.to_owned())).collect()
        }
        _ => Vec::new(),
    };
    let others = verification.subject_alt_names.iter().filter(|san| !san.value.is_empty());
    let others = others
        .filter(|_| verification.mode == VerificationMode::Secured)
        .map(|san| match san.kind {
            SanMatchType::Exact => TextMatch::Exact(san.value.clone()),
            SanMatchType::Prefix => TextMatch::Prefix(san.value.clone()),
        });
    let certificate = material.client.map(|(chain_pem, key_pem)| {
        let secret = names::client_certificate(name);
        builder
            .plan
            .secrets
            .insert(secret.clone(), SdsSecret::Identity { chain_pem, key_pem });
        secret
    });
    let version = tls.version.unwrap_or_default();
    let said = |version: Option<TlsVersion>, default| version.filter(|v| *v != TlsVersion::Auto).unwrap_or(default);
    let newest = said(version.max, TlsVersion::V13);
    Ok(ExternalServerTls {
        sni: sni.unwrap_or_default(),
        oldest: said(version.min, TlsVersion::V12).min(newest),
        newest,
        authorities,
        accepted: accepted.into_iter().chain(others).collect(),
        certificate,
        renegotiates: tls.allow_renegotiation,
        offers_http2: false,
    })
}
