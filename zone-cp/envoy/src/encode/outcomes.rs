//! The access loggers that count each call by its outcome. [`ursa_traffic::outcome`] has the format, and the sidecar reads the counters.
//! Source: Envoy, `extensions/access_loggers/stats/v3/stats.proto`.

use std::collections::BTreeSet;

use envoy_types::{
    pb::{
        envoy::{
            config::accesslog::v3::{
                AccessLog, AccessLogFilter, AndFilter, LogTypeFilter, access_log::ConfigType, access_log_filter::FilterSpecifier,
            },
            data::accesslog::v3::AccessLogType,
            extensions::{
                access_loggers::stats::v3::{
                    Config,
                    config::{Counter, Histogram, Stat, Tag, histogram::Unit},
                },
                filters::network::tcp_proxy::v3::{TcpProxy, tcp_proxy::TcpAccessLogOptions},
                matching::{
                    actions::transform_stat::v3::{
                        TransformStat,
                        transform_stat::{DropStat, DropTag, UpdateTag},
                    },
                    common_inputs::stats::v3::StatTagValueInput,
                },
            },
            r#type::v3::Scope,
        },
        google::protobuf::UInt64Value,
        xds::r#type::matcher::v3::{
            Matcher, RegexMatcher,
            matcher::{MatcherList, MatcherType, OnMatch, matcher_list::FieldMatcher},
            regex_matcher::{EngineType, GoogleRe2},
            string_matcher::MatchPattern,
        },
    },
    util::pack_any,
};
use ursa_traffic::outcome::{
    BRIEF, CALLS, CLUSTER, DURATION_HISTOGRAM, FAILURES, HOST, HTTP_NO_FAILURE, HTTP_RESULT, INBOUND, OPENED, PASSTHROUGH, SILENT,
    TCP_BYTES, TCP_RESULT,
};
use ursa_zone_xds::message;

use super::{
    common::{cel_filter, uint},
    predicate::{act, single},
};
use crate::plan::{IpAndPort, listener::CallStatsPlan};

/// The action that a stats logger takes when the value of a counter's tag matches a rule.
#[derive(Clone, Copy)]
enum Action {
    DropCounter,
    DropTag,
    SetTag(&'static str),
}

/// Builds the loggers of an HTTP connection manager.
pub(super) fn of_requests(counted: &CallStatsPlan) -> Vec<AccessLog> {
    let (listener, cluster) = (&counted.listener, cluster(counted));
    let call = tag("call", &format!("{HTTP_RESULT} {cluster} {}", escape(listener)));
    let rules = HTTP_NO_FAILURE.map(|start| (MatchPattern::Prefix(start.into()), Action::DropCounter));
    let only_failures = with_rules(tag("result", HTTP_RESULT), rules, Action::DropTag);
    let mut calls = counting(CALLS, "http", vec![call]);
    // The histogram of an inbound's cluster also has the callers of the mesh.
    calls.histograms.extend(listener.starts_with(INBOUND).then(|| {
        message!(Histogram {
            stat: Some(message!(Stat {
                name: DURATION_HISTOGRAM.into(),
                tags: vec![tag("at", &escape(listener))],
            })),
            unit: Unit::Milliseconds.into(),
            value_format: "%DURATION%".into(),
        })
    }));
    let calls = message!(AccessLog {
        filter: other_requests(&counted.except_paths),
        ..pack(calls)
    });
    loggers(listener, cluster, calls, only_failures)
}

/// Builds the filter for all requests but GET at these paths. Returns `None` without paths.
fn other_requests(paths: &BTreeSet<String>) -> Option<AccessLogFilter> {
    // A valid path has no character that CEL or a format string would need escaped.
    let listed = Vec::from_iter(paths.iter().map(String::as_str)).join("','");
    (!paths.is_empty()).then(|| cel_filter(&format!("!(request.method == 'GET' && request.url_path in ['{listed}'])")))
}

/// Builds the logger that counts each refusal of a request beside an inbound's plain-text paths as a failed TLS handshake. At any other
/// strict port such a request is one, and `ursactl check` and the gates of rollouts read that counter.
pub(super) fn of_other_paths(socket: &IpAndPort) -> AccessLog {
    let scope = format!("listener.{}.ssl", socket.to_string().replace(':', "_"));
    message!(AccessLog {
        filter: Some(cel_filter(&format!("xds.route_name == '{}'", crate::names::NEEDS_TLS))),
        ..logger((&scope, 1), "connection_error", Vec::new())
    })
}

/// Makes the TCP proxy of an inbound count each connection at its start, because a pool may close none for weeks. Its other loggers
/// skip that event. Returns any other proxy unchanged.
pub(super) fn with_starts(listener: Option<&str>, mut proxy: TcpProxy) -> TcpProxy {
    let Some(inbound) = listener.filter(|listener| listener.starts_with(INBOUND)) else {
        return proxy;
    };
    let filter = |specifier| {
        message!(AccessLogFilter {
            filter_specifier: Some(specifier),
        })
    };
    let starts = |exclude| {
        filter(FilterSpecifier::LogTypeFilter(message!(LogTypeFilter {
            types: vec![AccessLogType::TcpConnectionStart.into()],
            exclude,
        })))
    };
    for log in &mut proxy.access_log {
        log.filter = Some(match log.filter.take() {
            Some(own) => filter(FilterSpecifier::AndFilter(message!(AndFilter {
                filters: vec![starts(true), own],
            }))),
            None => starts(true),
        });
    }
    proxy.access_log.push(message!(AccessLog {
        filter: Some(starts(false)),
        ..logger(CALLS, OPENED, vec![tag("at", &escape(inbound))])
    }));
    proxy.access_log_options = Some(message!(TcpAccessLogOptions {
        flush_access_log_on_start: true,
    }));
    proxy
}

/// Builds the loggers of a TCP proxy.
pub(super) fn of_connections(counted: &CallStatsPlan) -> Vec<AccessLog> {
    let (listener, cluster) = (&counted.listener, cluster(counted));
    let call = tag("call", &format!("{TCP_RESULT} {cluster} {}", escape(listener)));
    let brief = MatchPattern::SafeRegex(message!(RegexMatcher {
        regex: BRIEF.1.into(),
        engine_type: Some(EngineType::GoogleRe2(GoogleRe2::default())),
    }));
    let silent = || MatchPattern::Prefix(SILENT.1.into());
    let rules = [(brief, Action::SetTag(BRIEF.0)), (silent(), Action::SetTag(SILENT.0))];
    let answer = with_rules(tag("answer", TCP_BYTES), rules, Action::DropTag);
    let only_silent = with_rules(tag("answer", TCP_BYTES), [(silent(), Action::DropTag)], Action::DropCounter);
    loggers(listener, cluster, logger(CALLS, "tcp", vec![call, answer]), only_silent)
}

/// Returns the `calls` logger, plus a second logger that counts failures by instance. `filter` drops successful calls from the second
/// logger. A passthrough listener gets only the first logger, because addresses outside of the mesh would use up the counters.
/// So does an inbound, which has one instance.
fn loggers(listener: &str, cluster: &str, calls: AccessLog, filter: Tag) -> Vec<AccessLog> {
    let failures = || logger(FAILURES, "calls", vec![filter, tag("at", &format!("{cluster} {HOST}"))]);
    [calls]
        .into_iter()
        .chain((listener != PASSTHROUGH && !listener.starts_with(INBOUND)).then(failures))
        .collect()
}

/// Returns the log format for the name of the called cluster.
pub(super) fn cluster(counted: &CallStatsPlan) -> &'static str {
    if counted.by_stat_name { "%UPSTREAM_CLUSTER%" } else { CLUSTER }
}

fn escape(text: &str) -> String {
    text.replace('%', "%%")
}

/// Builds an access logger that increments one counter. All listeners share the logger's stats scope, so the counts survive when a listener
/// is replaced.
pub(super) fn logger(scope: (&str, u32), name: &str, tags: Vec<Tag>) -> AccessLog {
    pack(counting(scope, name, tags))
}

fn counting((prefix, limit): (&str, u32), name: &str, tags: Vec<Tag>) -> Config {
    message!(Config {
        stats_scope: Some(message!(Scope {
            prefix: prefix.into(),
            sharing_name: prefix.into(),
            max_counters: Some(uint(limit)),
        })),
        counters: vec![message!(Counter {
            stat: Some(message!(Stat { name: name.into(), tags })),
            value_fixed: Some(message!(UInt64Value { value: 1 })),
        })],
    })
}

fn pack(config: Config) -> AccessLog {
    message!(AccessLog {
        name: "envoy.access_loggers.stats".into(),
        config_type: Some(ConfigType::TypedConfig(pack_any(config))),
        filter: None,
    })
}

fn tag(name: &str, format: &str) -> Tag {
    message!(Tag {
        name: name.into(),
        value_format: format.into(),
        rules: None,
    })
}

/// Adds rules to a tag. The first rule that matches the tag's value applies.
fn with_rules(tag: Tag, rules: impl IntoIterator<Item = (MatchPattern, Action)>, otherwise: Action) -> Tag {
    let rule = |(pattern, action)| {
        message!(FieldMatcher {
            predicate: Some(single("value", pack_any(StatTagValueInput::default()), pattern)),
            on_match: Some(transform(action)),
        })
    };
    let matchers = rules.into_iter().map(rule).collect();
    let rules = Some(message!(Matcher {
        matcher_type: Some(MatcherType::MatcherList(message!(MatcherList { matchers }))),
        on_no_match: Some(Box::new(transform(otherwise))),
    }));
    message!(Tag { rules, ..tag })
}

fn transform(action: Action) -> OnMatch {
    let mut message = TransformStat::default();
    match action {
        Action::DropCounter => message.drop_stat = Some(DropStat::default()),
        Action::DropTag => message.drop_tag = Some(DropTag::default()),
        Action::SetTag(value) => {
            message.update_tag = Some(message!(UpdateTag {
                new_tag_value: value.into(),
            }))
        }
    }
    act("transform", pack_any(message))
}
