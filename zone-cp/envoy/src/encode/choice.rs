//! Encodes how a listener chooses the filter chain for a redirected connection. The first chain that matches its address, port and first bytes
//! wins. Source: Envoy, "Matching API" and `filter_chain_matcher` in `api/envoy/config/listener/v3/listener.proto`.

use envoy_types::{
    pb::{
        envoy::{
            config::core::v3::RuntimeFractionalPercent,
            config::listener::v3::{
                ListenerFilter, ListenerFilterChainMatchPredicate as PortMatch, listener_filter,
                listener_filter_chain_match_predicate::{MatchSet, Rule},
            },
            extensions::{
                filters::listener::{http_inspector::v3::HttpInspector, original_dst::v3::OriginalDst, tls_inspector::v3::TlsInspector},
                matching::{
                    common_inputs::network::v3::{
                        ApplicationProtocolInput, DestinationIpInput, DestinationPortInput, ServerNameInput, TransportProtocolInput,
                    },
                    input_matchers::{ip::v3::Ip, runtime_fraction::v3::RuntimeFraction},
                },
            },
            r#type::v3::{FractionalPercent, Int32Range},
        },
        google::protobuf::{Any, StringValue},
        xds::r#type::matcher::v3::{
            Matcher,
            matcher::{
                MatcherList, MatcherType,
                matcher_list::{FieldMatcher, Predicate, predicate::MatchType},
            },
            string_matcher::MatchPattern,
        },
    },
    util::pack_any,
};
use ursa_zone_xds::message;

use super::{
    common::range,
    predicate::{act, custom, join, single},
};
use crate::plan::listener::{CidrPrefix, FilterChain, FilterChainCondition, PortFilter, SniffedProtocol};

/// The values that Envoy's HTTP inspector reports for plaintext HTTP. The quotes are part of the value.
const HTTP: [&str; 3] = ["'http/1.0'", "'http/1.1'", "'h2c'"];

/// Builds the `filter_chain_matcher`. If it returns `None`, Envoy uses the `filter_chain_match` of each chain.
pub(super) fn matcher(chains: &[FilterChain]) -> Option<Matcher> {
    let choose = |chain: &FilterChain| {
        let value = chain.name.clone().unwrap_or_default();
        Some(message!(FieldMatcher {
            predicate: Some(join(conditions(chain.takes.as_ref()?), MatchType::AndMatcher)?),
            on_match: Some(act("chain", pack_any(message!(StringValue { value })))),
        }))
    };
    let matchers: Vec<FieldMatcher> = chains.iter().filter_map(choose).collect();
    // Without `on_no_match`, Envoy closes a connection that matches no chain.
    (!matchers.is_empty()).then_some(message!(Matcher {
        matcher_type: Some(MatcherType::MatcherList(message!(MatcherList { matchers }))),
        on_no_match: None,
    }))
}

/// Builds the condition that the destination address is in one of these ranges. Returns `None` if `ranges` is empty.
fn is_within(ranges: &[CidrPrefix]) -> Option<Predicate> {
    let networks = message!(Ip {
        cidr_ranges: ranges.iter().map(|prefix| range(&prefix.ip.to_string(), prefix.bits)).collect(),
        stat_prefix: "destination".into(),
    });
    (!ranges.is_empty()).then(|| custom("ip", pack_any(DestinationIpInput::default()), "networks", pack_any(networks)))
}

/// Builds the condition that a runtime value is 100. It is 0 by default. Source: Envoy, `input_matchers/runtime_fraction/matcher.h`.
fn is_set(key: &str) -> Predicate {
    let runtime_fraction = Some(message!(RuntimeFractionalPercent {
        default_value: Some(FractionalPercent::default()),
        runtime_key: key.into(),
    }));
    custom(
        "port",
        pack_any(DestinationPortInput::default()),
        "runtime",
        pack_any(message!(RuntimeFraction { runtime_fraction, seed: 0 })),
    )
}

fn conditions(traffic: &FilterChainCondition) -> Vec<Predicate> {
    let mut all = Vec::new();
    all.extend(is_within(&traffic.to));
    let exceptions = is_within(&traffic.except).into_iter().chain(traffic.unless.map(is_set));
    let is_port = |port: u16| {
        single(
            "port",
            pack_any(DestinationPortInput::default()),
            MatchPattern::Exact(port.to_string()),
        )
    };
    let exceptions = exceptions.chain(traffic.except_ports.iter().copied().map(is_port));
    all.extend(exceptions.map(|exception| {
        message!(Predicate {
            match_type: Some(MatchType::NotMatcher(Box::new(exception))),
        })
    }));
    all.extend(traffic.port.map(is_port));
    let transport = |name: &str| {
        single(
            "transport",
            pack_any(TransportProtocolInput::default()),
            MatchPattern::Exact(name.into()),
        )
    };
    match &traffic.speaks {
        None => {}
        Some(SniffedProtocol::Tls(name)) => {
            all.push(transport("tls"));
            // Envoy reports the SNI in lower case.
            let name = name.as_ref().map(|name| name.to_ascii_lowercase());
            all.extend(name.map(|name| {
                let pattern = match name.strip_prefix('*') {
                    Some(end) => MatchPattern::Suffix(end.into()),
                    None => MatchPattern::Exact(name),
                };
                single("sni", pack_any(ServerNameInput::default()), pattern)
            }));
        }
        Some(SniffedProtocol::Http) => {
            all.push(transport("raw_buffer"));
            let http = HTTP.map(|name| {
                single(
                    "http",
                    pack_any(ApplicationProtocolInput::default()),
                    MatchPattern::Exact(name.into()),
                )
            });
            all.extend(join(http.into(), MatchType::OrMatcher));
        }
    }
    all
}

/// Builds the listener filters that inspect the first bytes of connections to these ports. They must run after the original port is known.
pub(super) fn inspectors(ports: &PortFilter) -> Vec<ListenerFilter> {
    let filter = |name: &str, config: Any, filter_disabled: Option<PortMatch>| {
        message!(ListenerFilter {
            name: name.into(),
            filter_disabled,
            config_type: Some(listener_filter::ConfigType::TypedConfig(config)),
        })
    };
    vec![
        filter("envoy.filters.listener.original_dst", pack_any(OriginalDst::default()), None),
        filter(
            "envoy.filters.listener.tls_inspector",
            pack_any(TlsInspector::default()),
            but(ports),
        ),
        filter(
            "envoy.filters.listener.http_inspector",
            pack_any(HttpInspector::default()),
            but(ports),
        ),
    ]
}

/// Builds a predicate that matches all ports except `ports`. It tells Envoy where to disable a TLS or HTTP inspector.
fn but(ports: &PortFilter) -> Option<PortMatch> {
    let rule = |rule: Rule| message!(PortMatch { rule: Some(rule) });
    let (PortFilter::Only(listed) | PortFilter::AllBut(listed)) = ports;
    let one = |port: &u16| {
        let port = i32::from(*port);
        rule(Rule::DestinationPortRange(message!(Int32Range {
            start: port,
            end: port + 1,
        })))
    };
    let mut rules: Vec<PortMatch> = listed.iter().map(one).collect();
    // Envoy requires at least two members in a set.
    let any = match rules.len() {
        0 | 1 => rules.pop()?,
        _ => rule(Rule::OrMatch(message!(MatchSet { rules }))),
    };
    Some(match ports {
        PortFilter::Only(_) => rule(Rule::NotMatch(Box::new(any))),
        PortFilter::AllBut(_) => any,
    })
}
