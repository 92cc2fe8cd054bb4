//! Pieces that several of Envoy's messages share.

use std::{collections::BTreeMap, time::Duration};

use envoy_types::pb::envoy::{
    config::accesslog::v3::{AccessLogFilter, ExtensionFilter, access_log_filter::FilterSpecifier, extension_filter},
    extensions::access_loggers::filters::cel::v3::ExpressionFilter,
};
use envoy_types::pb::{
    envoy::{
        config::core::v3::{
            Address, AggregatedConfigSource, ApiConfigSource, ApiVersion, CidrRange, ConfigSource, DataSource, GrpcService, Metadata, Pipe,
            RuntimeFractionalPercent, SocketAddress, address,
            api_config_source::ApiType,
            config_source::ConfigSourceSpecifier,
            data_source,
            grpc_service::{EnvoyGrpc, TargetSpecifier},
            socket_address,
        },
        extensions::transport_sockets::tls::v3::{
            CertificateValidationContext, CommonTlsContext, SdsSecretConfig, SubjectAltNameMatcher, TlsParameters,
            common_tls_context::{CombinedCertificateValidationContext, ValidationContextType},
            subject_alt_name_matcher::SanType,
            tls_parameters::TlsProtocol,
        },
        r#type::{
            matcher::v3::{RegexMatcher, StringMatcher, string_matcher::MatchPattern},
            v3::{FractionalPercent, fractional_percent::DenominatorType},
        },
    },
    google::protobuf,
};
use envoy_types::util::pack_any;
use ursa_model::kind::mesh_external_service::TlsVersion;
use ursa_zone_world::addresses::IpAndPort;
use ursa_zone_xds::message;

use crate::{
    names,
    plan::{TextMatch, tls::TlsParams},
};

/// Returns the config source for everything from the control plane: the ADS stream.
pub(super) fn ads() -> ConfigSource {
    message!(ConfigSource {
        resource_api_version: ApiVersion::V3.into(),
        config_source_specifier: Some(ConfigSourceSpecifier::Ads(AggregatedConfigSource::default())),
    })
}

/// Builds a reference to the secret `name`, which Envoy gets from the control plane over SDS.
pub(crate) fn sds(name: &str) -> SdsSecretConfig {
    message!(SdsSecretConfig {
        name: name.into(),
        sds_config: Some(ads()),
    })
}

fn spire_agent() -> ConfigSource {
    let agent = message!(GrpcService {
        target_specifier: Some(TargetSpecifier::EnvoyGrpc(message!(EnvoyGrpc {
            cluster_name: names::SPIRE_AGENT.into(),
        }))),
    });
    message!(ConfigSource {
        resource_api_version: ApiVersion::V3.into(),
        config_source_specifier: Some(ConfigSourceSpecifier::ApiConfigSource(message!(ApiConfigSource {
            api_type: ApiType::Grpc.into(),
            transport_api_version: ApiVersion::V3.into(),
            grpc_services: vec![agent],
        }))),
    })
}

pub(super) fn address(socket: &IpAndPort) -> Address {
    message!(Address {
        address: Some(address::Address::SocketAddress(ip_and_port(socket))),
    })
}

pub(super) fn range(address: &str, bits: u32) -> CidrRange {
    message!(CidrRange {
        address_prefix: address.into(),
        prefix_len: Some(uint(bits)),
    })
}

pub(super) fn ip_and_port(socket: &IpAndPort) -> SocketAddress {
    message!(SocketAddress {
        address: socket.ip.to_string(),
        port_specifier: Some(socket_address::PortSpecifier::PortValue(u32::from(socket.port))),
    })
}

/// Upper limit of durations sent to Envoy: 285 years. A policy may ask for 292 years (64 bits of nanoseconds), which Envoy rejects.
const LONGEST: Duration = Duration::from_secs(9_000_000_000);

pub(crate) fn duration(d: Duration) -> protobuf::Duration {
    let d = d.min(LONGEST);
    message!(protobuf::Duration {
        seconds: i64::try_from(d.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(d.subsec_nanos()).unwrap_or(0),
    })
}

/// Builds a reference to the gRPC service behind a cluster.
pub(crate) fn grpc(cluster: &str) -> GrpcService {
    message!(GrpcService {
        target_specifier: Some(TargetSpecifier::EnvoyGrpc(message!(EnvoyGrpc {
            cluster_name: cluster.into(),
        }))),
    })
}

pub(crate) fn uint(value: u32) -> protobuf::UInt32Value {
    message!(protobuf::UInt32Value { value })
}

pub(crate) fn boolean(value: bool) -> protobuf::BoolValue {
    message!(protobuf::BoolValue { value })
}

pub(crate) fn inline_text(text: &str) -> DataSource {
    message!(DataSource {
        specifier: Some(data_source::Specifier::InlineString(text.into())),
    })
}

pub(super) fn file(path: &str) -> DataSource {
    message!(DataSource {
        specifier: Some(data_source::Specifier::Filename(path.into())),
    })
}

/// Builds the address of a Unix socket.
pub(super) fn pipe(path: &str) -> Address {
    message!(Address {
        address: Some(address::Address::Pipe(message!(Pipe {
            path: path.into(),
            mode: 0,
        }))),
    })
}

/// Encodes a share that is given in millionths.
pub(crate) fn fraction(millionths: u32) -> RuntimeFractionalPercent {
    message!(RuntimeFractionalPercent {
        default_value: Some(message!(FractionalPercent {
            numerator: millionths,
            denominator: DenominatorType::Million.into(),
        })),
        runtime_key: String::new(),
    })
}

pub(crate) fn regex(pattern: &str) -> RegexMatcher {
    message!(RegexMatcher { regex: pattern.into() })
}

pub(crate) fn text(test: &TextMatch) -> StringMatcher {
    message!(StringMatcher {
        match_pattern: Some(match test {
            TextMatch::Exact(t) => MatchPattern::Exact(t.clone()),
            TextMatch::Prefix(t) => MatchPattern::Prefix(t.clone()),
            TextMatch::Regex(t) => MatchPattern::SafeRegex(regex(t)),
        }),
    })
}

/// Builds metadata with these tags under each of the namespaces.
pub(super) fn metadata(namespaces: &[&str], tags: &BTreeMap<String, String>) -> Metadata {
    let fields = tags
        .iter()
        .map(|(k, v)| {
            (
                k.clone(),
                message!(protobuf::Value {
                    kind: Some(protobuf::value::Kind::StringValue(v.clone())),
                }),
            )
        })
        .collect();
    let tags = message!(protobuf::Struct { fields });
    message!(Metadata {
        filter_metadata: namespaces.iter().map(|n| ((*n).into(), tags.clone())).collect(),
    })
}

pub(super) fn tls_version(version: TlsVersion) -> i32 {
    match version {
        TlsVersion::Auto => TlsProtocol::TlsAuto,
        TlsVersion::V10 => TlsProtocol::TlSv10,
        TlsVersion::V11 => TlsProtocol::TlSv11,
        TlsVersion::V12 => TlsProtocol::TlSv12,
        TlsVersion::V13 => TlsProtocol::TlSv13,
    }
    .into()
}

/// Builds the TLS context that clients and servers share: versions, certificate and trust bundle
/// over SDS, and accepted SPIFFE IDs.
///
/// Both the minimum and the maximum TLS version are set. Envoy's default maximum for clients is TLS
/// 1.2, so a minimum alone breaks every upstream connection.
pub(super) fn mesh_tls(
    identity: &str,
    trust: &str,
    terms: &TlsParams,
    accept: impl Iterator<Item = TextMatch>,
    alpn: &[&str],
) -> CommonTlsContext {
    let source = if trust == names::SPIRE_BUNDLES { spire_agent } else { ads };
    let sds = |name: &str| {
        message!(SdsSecretConfig {
            name: name.into(),
            sds_config: Some(source()),
        })
    };
    message!(CommonTlsContext {
        tls_params: Some(message!(TlsParameters {
            tls_minimum_protocol_version: tls_version(terms.oldest),
            tls_maximum_protocol_version: tls_version(terms.newest),
            cipher_suites: terms.ciphers.iter().map(|cipher| cipher.as_str().into()).collect(),
        })),
        tls_certificate_sds_secret_configs: vec![sds(identity)],
        alpn_protocols: alpn.iter().map(|p| (*p).into()).collect(),
        validation_context_type: Some(ValidationContextType::CombinedValidationContext(message!(
            CombinedCertificateValidationContext {
                default_validation_context: Some(message!(CertificateValidationContext {
                    match_typed_subject_alt_names: accept
                        .map(|t| message!(SubjectAltNameMatcher {
                            san_type: SanType::Uri.into(),
                            matcher: Some(text(&t)),
                        }))
                        .collect(),
                })),
                validation_context_sds_secret_config: Some(sds(trust)),
            }
        ),)),
    })
}

/// Builds the filter of an access log for the entries for which a CEL expression is true.
pub(super) fn cel_filter(expression: &str) -> AccessLogFilter {
    message!(AccessLogFilter {
        filter_specifier: Some(FilterSpecifier::ExtensionFilter(message!(ExtensionFilter {
            name: "envoy.access_loggers.extension_filters.cel".into(),
            config_type: Some(extension_filter::ConfigType::TypedConfig(pack_any(message!(ExpressionFilter {
                expression: expression.to_owned(),
            })))),
        }))),
    })
}
