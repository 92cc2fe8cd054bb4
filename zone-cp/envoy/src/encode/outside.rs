//! Encodes the addresses of servers outside of the mesh, and TLS to them.

use envoy_types::{
    pb::envoy::{
        config::{
            core::v3::{
                Address, DataSource, Locality, SocketAddress, TransportSocket, address, data_source::Specifier,
                socket_address::PortSpecifier, transport_socket::ConfigType,
            },
            endpoint::v3::{
                ClusterLoadAssignment, Endpoint, LbEndpoint, LocalityLbEndpoints, endpoint::HealthCheckConfig, lb_endpoint::HostIdentifier,
            },
        },
        extensions::transport_sockets::tls::v3::{
            CertificateValidationContext, CommonTlsContext, SubjectAltNameMatcher, TlsParameters, UpstreamTlsContext,
            common_tls_context::{CombinedCertificateValidationContext, ValidationContextType},
            subject_alt_name_matcher::SanType,
        },
    },
    util::pack_any,
};
use ursa_zone_xds::message;

use super::common::{sds, text, tls_version, uint};
use crate::plan::cluster::{ExternalServer, ExternalServerTls, TrustedCaSource};

/// Encodes `servers`, which are sorted by priority. With `is_checked`, health checks use the same host name as requests.
pub(super) fn load(name: &str, servers: &[ExternalServer], is_checked: bool) -> ClusterLoadAssignment {
    let groups = servers.chunk_by(|a, b| a.priority == b.priority).filter_map(|group| {
        let priority = group.first()?.priority;
        Some(message!(LocalityLbEndpoints {
            locality: Some(message!(Locality {
                sub_zone: format!("priority-{priority}"),
            })),
            priority,
            lb_endpoints: group.iter().map(|plan| server(plan, is_checked)).collect(),
        }))
    });
    message!(ClusterLoadAssignment {
        cluster_name: name.into(),
        endpoints: groups.collect(),
    })
}

fn server(plan: &ExternalServer, is_checked: bool) -> LbEndpoint {
    let socket = message!(SocketAddress {
        address: plan.address.clone(),
        port_specifier: Some(PortSpecifier::PortValue(u32::from(plan.port))),
    });
    message!(LbEndpoint {
        load_balancing_weight: Some(uint(1)),
        host_identifier: Some(HostIdentifier::Endpoint(message!(Endpoint {
            address: Some(message!(Address {
                address: Some(address::Address::SocketAddress(socket)),
            })),
            hostname: plan.host.clone().unwrap_or_default(),
            health_check_config: plan
                .host
                .clone()
                .filter(|_| is_checked)
                .map(|hostname| message!(HealthCheckConfig { hostname })),
        }))),
    })
}

/// Builds the validation of the server's certificate. Returns `None` if the certificate is not checked.
fn validation(plan: &ExternalServerTls) -> Option<ValidationContextType> {
    let authorities = plan.authorities.as_ref()?;
    // Match each value both as a DNS name and as an IP address, because users may write either.
    let types = [SanType::Dns, SanType::IpAddress];
    let accepted = plan.accepted.iter().flat_map(|name| {
        types.map(|san_type| {
            message!(SubjectAltNameMatcher {
                san_type: san_type.into(),
                matcher: Some(text(name)),
            })
        })
    });
    let names = message!(CertificateValidationContext {
        match_typed_subject_alt_names: accepted.collect(),
    });
    Some(match authorities {
        TrustedCaSource::File(path) => ValidationContextType::ValidationContext(message!(CertificateValidationContext {
            trusted_ca: Some(message!(DataSource {
                specifier: Some(Specifier::Filename(path.clone())),
            })),
            ..names
        })),
        TrustedCaSource::Secret(name) => ValidationContextType::CombinedValidationContext(message!(CombinedCertificateValidationContext {
            default_validation_context: Some(names),
            validation_context_sds_secret_config: Some(sds(name)),
        })),
    })
}

pub(super) fn tls(plan: &ExternalServerTls) -> TransportSocket {
    let context = message!(UpstreamTlsContext {
        sni: plan.sni.clone(),
        allow_renegotiation: plan.renegotiates,
        common_tls_context: Some(message!(CommonTlsContext {
            tls_params: Some(message!(TlsParameters {
                tls_minimum_protocol_version: tls_version(plan.oldest),
                tls_maximum_protocol_version: tls_version(plan.newest),
            })),
            tls_certificate_sds_secret_configs: plan.certificate.iter().map(|name| sds(name)).collect(),
            validation_context_type: validation(plan),
            alpn_protocols: plan.offers_http2.then(|| "h2".to_owned()).into_iter().collect(),
        })),
    });
    message!(TransportSocket {
        name: "envoy.transport_sockets.tls".into(),
        config_type: Some(ConfigType::TypedConfig(pack_any(context))),
    })
}
