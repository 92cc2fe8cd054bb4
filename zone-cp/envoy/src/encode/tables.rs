//! Encodes the tables in which a zone ingress finds the ports that have no cluster.
//!
//! A table is a text, which Envoy stores without parsing it. Each port has a row: `|SNI|SNI|=SERVICE=ID@ADDRESS,ID@ADDRESS=`. For a new
//! connection, CEL expressions cut an address out of the text, and an `ORIGINAL_DST` cluster connects to it. If they find none, that cluster
//! has no host, and the connection closes. Source: Envoy, "Well known filter state objects", and `extensions/formatter/cel/v3/cel.proto`.

use envoy_types::{
    pb::{
        envoy::{
            config::{
                core::v3::{ApiVersion, CelExpressionConfig, TypedExtensionConfig},
                ratelimit::v3::RateLimitServiceConfig,
            },
            extensions::{
                common::ratelimit::v3::{RateLimitDescriptor, rate_limit_descriptor::Entry},
                filters::{
                    common::set_filter_state::v3::{FilterStateValue, filter_state_value::Value},
                    network::{ratelimit::v3::RateLimit, set_filter_state::v3::Config},
                },
                formatter::cel::v3::Cel,
                matching::common_inputs::network::v3::ServerNameInput,
            },
        },
        google::protobuf::{Any, StringValue},
        xds::r#type::matcher::v3::{
            Matcher,
            matcher::{MatcherTree, MatcherType, OnMatch, matcher_tree::TreeType},
        },
    },
    util::pack_any,
};
use prost::Message;
use ursa_model::instances::ID_LENGTH;
use ursa_zone_xds::message;
use ursa_zone_xds::{ingress, quotas};

use super::{
    caller,
    common::{duration, grpc},
    predicate::{act, extension},
};
use crate::plan::{FilterExtension, LoadAssignmentPlan, endpoint::HASH_KEY, listener::FilterChain};

/// The format command that gives the name of the service that a connection calls.
pub(crate) const SERVICE: &str = "%FILTER_STATE(ursa.service:PLAIN)%";
/// Envoy's name of the filter that asks the control plane, and the namespace of the answer's metadata.
const QUESTION: &str = "envoy.filters.network.ratelimit";

/// The message `xds.type.matcher.v3.ServerNameMatcher`, which the crate of Envoy's types lacks.
#[derive(Message)]
struct ServerNameMatcher {
    #[prost(message, repeated, tag = "1")]
    domain_matchers: Vec<DomainMatcher>,
}

#[derive(Message)]
struct DomainMatcher {
    #[prost(string, repeated, tag = "1")]
    domains: Vec<String>,
    #[prost(message, optional, tag = "2")]
    on_match: Option<OnMatch>,
}

/// Returns the part of a port's row that comes before its addresses. An SNI contains the service's name, and neither has a separator.
pub(crate) fn head(server_names: &[String], service: &str) -> String {
    format!("|{}|={service}=", server_names.join("|"))
}

/// Returns a port's row.
pub(crate) fn row(head: &str, endpoints: &LoadAssignmentPlan) -> String {
    let hosts = endpoints.groups.iter().flat_map(|group| &group.endpoints).map(|host| {
        // A label of the Dataplane may have this key too.
        let id = host.tags.get(HASH_KEY).and_then(|lane| lane.get(..ID_LENGTH));
        let id = id.filter(|id| id.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        format!("{}@{}", id.unwrap_or_default(), host.socket)
    });
    format!("{head}{}=", Vec::from_iter(hosts).join(","))
}

/// Builds the listener's choice of a chain, if a table has ports. Unlike a chain's own match, it can change without replacing a chain.
pub(super) fn matcher(chains: &[FilterChain]) -> Option<Matcher> {
    chains.iter().find_map(|chain| chain.table.as_ref()?.server_names.first())?;
    let choose = |chain: &FilterChain| {
        act(
            "chain",
            pack_any(message!(StringValue {
                value: chain.name.clone().unwrap_or_default(),
            })),
        )
    };
    let all = chains.iter().map(|chain| DomainMatcher {
        domains: chain
            .table
            .as_ref()
            .map_or(&chain.server_names, |table| &table.server_names)
            .clone(),
        on_match: Some(choose(chain)),
    });
    let domain_matchers = all.filter(|one| !one.domains.is_empty()).collect();
    let domains = message!(Any {
        type_url: "type.googleapis.com/xds.type.matcher.v3.ServerNameMatcher".into(),
        value: ServerNameMatcher { domain_matchers }.encode_to_vec(),
    });
    Some(message!(Matcher {
        matcher_type: Some(MatcherType::MatcherTree(message!(MatcherTree {
            input: Some(extension("sni", pack_any(ServerNameInput::default()))),
            tree_type: Some(TreeType::CustomMatch(extension("domains", domains))),
        }))),
        on_no_match: chains.iter().find(|chain| chain.server_names.is_empty()).map(choose).map(Box::new),
    }))
}

/// Builds the filter that asks the control plane for the cluster of a connection's port.
pub(crate) fn question(mesh: &str, proxy: &str, instance: &str) -> FilterExtension {
    let texts = [mesh, proxy, instance].map(|text| text.replace('%', "%%"));
    FilterExtension::new(QUESTION, texts, |[mesh, proxy, instance]| {
        let entries = ingress::KEYS
            .into_iter()
            .zip([proxy.as_str(), instance.as_str(), "%REQUESTED_SERVER_NAME%"]);
        pack_any(message!(RateLimit {
            stat_prefix: ingress::TABLES.into(),
            domain: mesh.clone(),
            descriptors: vec![message!(RateLimitDescriptor {
                entries: entries
                    .map(|(key, value)| message!(Entry {
                        key: key.into(),
                        value: value.into(),
                    }))
                    .collect(),
            })],
            timeout: Some(duration(ingress::TIMEOUT)),
            failure_mode_deny: false,
            rate_limit_service: Some(message!(RateLimitServiceConfig {
                grpc_service: Some(grpc(quotas::cluster::CLUSTER)),
                transport_api_version: ApiVersion::V3.into(),
            })),
        }))
    })
}

/// Builds the filter that gives each connection the text of its table.
pub(super) fn store(text: &str) -> Any {
    // The leading separator keeps the format of an empty table from being empty.
    set(vec![as_text(caller::value("ursa.table", &format!("={text}")))])
}

/// Builds the filter that directs a connection: to the cluster that the control plane has named, or else to an address from the table. That
/// is the address of the instance that the SNI names, or of any.
pub(super) fn lookup() -> Any {
    let [table, name, hosts, id] = ["table", "name", "hosts", "id"].map(|key| format!("string(filter_state['ursa.{key}'])"));
    let sni = "connection.requested_server_name";
    let fields = format!("{table}.split('|' + {name} + '|', 2)[1].split('=', 4)");
    // Linux prefers even source ports.
    let any = format!("{hosts}.split(',')[source.port / 2 % size({hosts}.split(','))].split('@')[1]");
    let address = format!("{hosts}.contains({id}) ? {hosts}.split({id})[1].split(',')[0] : {any}");
    let steps = [
        (
            "ursa.name",
            format!("{table}.contains('|' + {sni} + '|') ? {sni} : {sni}.substring({ID_LENGTH} + 1)"),
        ),
        ("ursa.service", format!("{fields}[1]")),
        ("ursa.hosts", format!("{fields}[2]")),
        ("ursa.id", format!("{name} == {sni} ? '-' : {sni}.substring(0, {ID_LENGTH}) + '@'")),
    ];
    let mut values = Vec::from(steps.map(|(key, expression)| as_text(computed(key, &expression))));
    values.push(computed("envoy.network.transport_socket.original_dst_address", &address));
    values.push(caller::value(
        "envoy.tcp_proxy.cluster",
        &format!("%DYNAMIC_METADATA({QUESTION}:{})%", ingress::CLUSTER),
    ));
    set(values)
}

fn set(on_new_connection: Vec<FilterStateValue>) -> Any {
    pack_any(message!(Config { on_new_connection }))
}

fn as_text(value: FilterStateValue) -> FilterStateValue {
    message!(FilterStateValue {
        factory_key: "envoy.string".into(),
        ..value
    })
}

/// Returns the filter state that a CEL expression computes. It stays unset if the expression fails.
fn computed(key: &str, expression: &str) -> FilterStateValue {
    let mut value = caller::value(key, &format!("%CEL({expression})%"));
    if let Some(Value::FormatString(format)) = &mut value.value {
        let cel_config = Some(message!(CelExpressionConfig {
            enable_string_conversion: true,
            enable_string_concat: true,
            enable_string_functions: true,
        }));
        format.formatters.push(message!(TypedExtensionConfig {
            name: "envoy.formatter.cel".into(),
            typed_config: Some(pack_any(message!(Cel { cel_config }))),
        }));
    }
    value
}
