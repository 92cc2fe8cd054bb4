//! Encodes route configurations.

use std::{borrow::Cow, collections::HashMap};

use envoy_types::{
    pb::{
        envoy::{
            config::{
                core::v3::{HeaderValue, HeaderValueOption, header_value_option::HeaderAppendAction},
                route::v3::{
                    DirectResponseAction, FilterConfig, HeaderMatcher, QueryParameterMatcher, RedirectAction, RetryPolicy as RetryMessage,
                    Route as RouteMessage, RouteAction, RouteConfiguration, RouteMatch as MatchMessage, VirtualHost, WeightedCluster,
                    header_matcher::HeaderMatchSpecifier,
                    query_parameter_matcher::QueryParameterMatchSpecifier,
                    redirect_action::{PathRewriteSpecifier, RedirectResponseCode, SchemeRewriteSpecifier},
                    retry_policy::{
                        RateLimitedRetryBackOff, ResetHeader, ResetHeaderFormat, RetryBackOff, RetryHostPredicate, RetryPriority,
                        retry_host_predicate, retry_priority,
                    },
                    route,
                    route_action::{ClusterSpecifier, HostRewriteSpecifier, RequestMirrorPolicy},
                    route_match::PathSpecifier,
                    weighted_cluster::ClusterWeight,
                },
            },
            extensions::retry::{
                host::{omit_host_metadata::v3::OmitHostMetadataConfig, previous_hosts::v3::PreviousHostsPredicate},
                priority::previous_priorities::v3::PreviousPrioritiesConfig,
            },
            r#type::matcher::v3::RegexMatchAndSubstitute,
        },
        google::protobuf::{Any, UInt64Value},
    },
    util::pack_any,
};
use ursa_model::{
    header_format::{self, HeaderValueSyntax},
    kind::{
        mesh_http_route::{HeaderMatch, HeaderMatchType},
        mesh_retry::ResetFormat,
    },
};
use ursa_zone_xds::message;

use super::{
    balancer, caller,
    common::{boolean, duration, fraction, inline_text, metadata, regex, text, uint},
    guard_slot, rbac,
    request_patterns::{ASCII_PATH, UNRESOLVED_PATH},
};
use crate::names;
use crate::plan::{
    FilterExtension, RouteConfig, TextMatch, WeightedTarget, gateway,
    retry::{BROKEN_HEADER, HostPredicate, IDEMPOTENT_METHODS, RetryPolicy, UNDELIVERED_HEADER},
    route::{
        ForwardAction, HeaderEdits, PathMatchPlan, PathRewritePlan, RedirectPath, RedirectPlan, RouteActionPlan, RouteMatch, RoutePlan,
    },
};

pub(super) fn encode(name: &str, config: &RouteConfig) -> RouteConfiguration {
    message!(RouteConfiguration {
        name: name.into(),
        // Do not validate cluster names. A cluster may arrive slightly later, and rejecting the
        // routes for that would block all their other changes.
        validate_clusters: Some(boolean(false)),
        request_headers_to_remove: config.strip_request_headers.clone(),
        response_headers_to_remove: vec![UNDELIVERED_HEADER.into(), BROKEN_HEADER.into()],
        virtual_hosts: match config.hosts.as_slice() {
            [] => vec![message!(VirtualHost {
                name: names::without_variant(name).into(),
                domains: vec!["*".into()],
                typed_per_filter_config: guards(&config.guards).collect(),
                routes: path_refusals(config).chain(config.routes.iter().flat_map(routes)).collect(),
                include_request_attempt_count: numbers_attempts(&config.routes),
            })],
            hosts => hosts.iter().map(host).collect(),
        },
        typed_per_filter_config: config
            .module_callers
            .iter()
            .map(|callers| super::module::http_callers(name, callers))
            .collect(),
        ignore_port_in_host_matching: !config.hosts.is_empty(),
    })
}

/// Encodes the routes that refuse paths which are not normalized, if the other routes need that.
fn path_refusals(config: &RouteConfig) -> impl Iterator<Item = RouteMessage> {
    let refusal = |(pattern, invert_match): (&str, bool)| {
        message!(RouteMessage {
            name: "unnormalized_path".into(),
            r#match: Some(message!(MatchMessage {
                headers: vec![message!(HeaderMatcher {
                    name: ":path".into(),
                    header_match_specifier: Some(HeaderMatchSpecifier::StringMatch(text(&TextMatch::Regex(pattern.into())))),
                    invert_match,
                })],
                ..matcher(&RouteMatch::all(PathMatchPlan::Prefix("/".into())))
            })),
            action: Some(route::Action::DirectResponse(message!(DirectResponseAction {
                status: 400,
                body: Some(inline_text("a route now needs normalized paths: open a new connection")),
            }))),
        })
    };
    let tests = [(ASCII_PATH, true), (UNRESOLVED_PATH, false)].into_iter();
    tests.filter(|_| config.needs_normalized_paths).map(refusal)
}

/// Encodes the setting by which a virtual host runs its guards.
fn guards(filters: &[FilterExtension]) -> impl Iterator<Item = (String, Any)> + use<> {
    let slot = guard_slot::filled(guard_slot::GUARDS, filters.to_vec());
    slot.into_iter().map(|slot| (slot.name.to_owned(), slot.message()))
}

fn host(plan: &gateway::VirtualHost) -> VirtualHost {
    // An empty configuration switches a filter on. Source: Envoy, `FilterConfig` in `config/route/v3/route_components.proto`.
    let on = pack_any(message!(FilterConfig {
        config: Some(Any::default()),
    }));
    let filters = plan.filters.iter().map(|filter| (filter.name.to_owned(), filter.message()));
    let filters = filters.chain(guards(&plan.guards));
    message!(VirtualHost {
        name: plan.domain.clone(),
        domains: vec![plan.domain.clone()],
        routes: plan.routes.iter().flat_map(routes).collect(),
        typed_per_filter_config: filters
            .chain(plan.listener_guards.iter().map(|name| (name.clone(), on.clone())))
            .collect(),
        include_request_attempt_count: numbers_attempts(&plan.routes),
        request_headers_to_add: header_options(&plan.request_headers),
        request_headers_to_remove: plan.request_headers.remove.clone(),
        response_headers_to_add: header_options(&plan.response_headers),
    })
}

fn retries(plan: &RoutePlan) -> Option<&RetryPolicy> {
    match &plan.action {
        RouteActionPlan::Forward(forward) => forward.retry.as_ref(),
        RouteActionPlan::Redirect(_) | RouteActionPlan::Respond { .. } => None,
    }
}

fn numbers_attempts(routes: &[RoutePlan]) -> bool {
    routes.iter().filter_map(retries).any(RetryPolicy::numbers_attempts)
}

/// Encodes a route. If its retries depend on the method, it becomes two routes: one for idempotent
/// methods, and one for all other methods.
fn routes(plan: &RoutePlan) -> Vec<RouteMessage> {
    let mut idempotent = route(plan);
    if retries(plan).is_some_and(|policy| policy.repeats_answers) {
        idempotent.response_headers_to_remove.push(super::retry_budget::STOP_HEADER.into());
    }
    let policy = retries(plan).filter(|policy| policy.idempotent_only);
    let Some(policy) = policy else { return vec![idempotent] };
    let mut others = idempotent.clone();
    if let Some(route::Action::Route(action)) = &mut others.action {
        action.retry_policy = Some(retry(&policy.undelivered_only()));
    }
    match plan.matcher.method.as_deref() {
        Some(method) if IDEMPOTENT_METHODS.contains(&method) => vec![idempotent],
        Some(_) => vec![others],
        None => {
            idempotent.r#match.get_or_insert_default().headers.push(header(&HeaderMatch {
                kind: HeaderMatchType::RegularExpression,
                ..method(&IDEMPOTENT_METHODS.join("|"))
            }));
            vec![idempotent, others]
        }
    }
}

fn route(plan: &RoutePlan) -> RouteMessage {
    message!(RouteMessage {
        name: plan.name.clone(),
        r#match: Some(matcher(&plan.matcher)),
        action: Some(match &plan.action {
            RouteActionPlan::Forward(forward) => route::Action::Route(action(forward)),
            RouteActionPlan::Redirect(to) => route::Action::Redirect(redirect(to)),
            RouteActionPlan::Respond { status, body } => route::Action::DirectResponse(message!(DirectResponseAction {
                status: *status,
                body: (!body.is_empty()).then(|| inline_text(body)),
            })),
        }),
        request_body_buffer_limit: match &plan.action {
            RouteActionPlan::Forward(forward) => forward.buffer_limit.map(|value| message!(UInt64Value { value })),
            RouteActionPlan::Redirect(_) | RouteActionPlan::Respond { .. } => None,
        },
        typed_per_filter_config: filters(plan),
        request_headers_to_add: header_options(&plan.request_headers),
        request_headers_to_remove: plan.request_headers.remove.clone(),
        response_headers_to_add: header_options(&plan.response_headers),
        response_headers_to_remove: plan.response_headers.remove.clone(),
    })
}

fn filters(plan: &RoutePlan) -> HashMap<String, Any> {
    let permissions = plan
        .permissions
        .as_ref()
        .map(|p| ("envoy.filters.http.rbac".into(), rbac::per_route(p)));
    let of_policies = plan.filters.iter().map(|filter| (filter.name.into(), filter.message()));
    permissions.into_iter().chain(of_policies).collect()
}

pub(crate) fn matcher(plan: &RouteMatch) -> MatchMessage {
    message!(MatchMessage {
        path_specifier: Some(match &plan.path {
            PathMatchPlan::Exact(path) => PathSpecifier::Path(path.clone()),
            PathMatchPlan::Prefix(path) => PathSpecifier::Prefix(path.clone()),
            PathMatchPlan::Regex(pattern) => PathSpecifier::SafeRegex(regex(pattern)),
        }),
        headers: plan
            .headers
            .iter()
            .map(header)
            .chain(plan.method.as_ref().map(|m| header(&method(m))))
            .collect(),
        query_parameters: plan
            .query
            .iter()
            .map(|q| message!(QueryParameterMatcher {
                name: q.name.clone(),
                query_parameter_match_specifier: Some(QueryParameterMatchSpecifier::StringMatch(text(&q.test))),
            }))
            .collect(),
        runtime_fraction: plan.share.map(fraction),
        filter_state: plan.caller.as_ref().map(caller::matchers).unwrap_or_default(),
    })
}

fn method(name: &str) -> HeaderMatch {
    HeaderMatch {
        kind: HeaderMatchType::Exact,
        name: ":method".into(),
        value: name.into(),
    }
}

fn header(plan: &HeaderMatch) -> HeaderMatcher {
    let value = || plan.value.clone();
    let text = |test: TextMatch| HeaderMatchSpecifier::StringMatch(text(&test));
    message!(HeaderMatcher {
        name: plan.name.clone(),
        header_match_specifier: Some(match plan.kind {
            HeaderMatchType::Present => HeaderMatchSpecifier::PresentMatch(true),
            // An empty prefix matches every header that is present, but Envoy rejects it as a string match.
            HeaderMatchType::Prefix if plan.value.is_empty() => HeaderMatchSpecifier::PresentMatch(true),
            HeaderMatchType::Absent => HeaderMatchSpecifier::PresentMatch(false),
            HeaderMatchType::Exact => text(TextMatch::Exact(value())),
            HeaderMatchType::Prefix => text(TextMatch::Prefix(value())),
            HeaderMatchType::RegularExpression => text(TextMatch::Regex(value())),
        }),
    })
}

pub(crate) fn header_options(edits: &HeaderEdits) -> Vec<HeaderValueOption> {
    let option = |(name, value): &(String, String), action: HeaderAppendAction| {
        message!(HeaderValueOption {
            header: Some(message!(HeaderValue {
                key: name.clone(),
                value: format_safe(value).into_owned(),
            })),
            append_action: action.into(),
            keep_empty_value: value.is_empty(),
        })
    };
    let set = edits.set.iter().map(|h| option(h, HeaderAppendAction::OverwriteIfExistsOrAdd));
    set.chain(edits.add.iter().map(|h| option(h, HeaderAppendAction::AppendIfExistsOrAdd)))
        .collect()
}

/// Escapes the percent signs in a header value, unless the value is a valid Envoy format string. Envoy reads header values as format
/// strings, and one invalid value makes it reject the whole route configuration.
fn format_safe(value: &str) -> Cow<'_, str> {
    match header_format::read(value) {
        HeaderValueSyntax::Formatted => Cow::Borrowed(value),
        HeaderValueSyntax::Literal | HeaderValueSyntax::Unknown(_) => Cow::Owned(value.replace('%', "%%")),
    }
}

/// Envoy applies a weighted cluster's header changes before those of its route. Source: Envoy, `ClusterWeight` in
/// `config/route/v3/route_components.proto`.
fn weighted_cluster(target: &WeightedTarget) -> ClusterWeight {
    let headers = target.headers.as_deref().cloned().unwrap_or_default();
    message!(ClusterWeight {
        name: target.cluster.clone(),
        weight: Some(uint(target.weight)),
        request_headers_to_add: header_options(&headers.request),
        request_headers_to_remove: headers.request.remove,
        response_headers_to_add: header_options(&headers.response),
        response_headers_to_remove: headers.response.remove,
    })
}

fn action(plan: &ForwardAction) -> RouteAction {
    let clusters = match plan.targets.as_slice() {
        [only] if only.headers.is_none() => ClusterSpecifier::Cluster(only.cluster.clone()),
        many => ClusterSpecifier::WeightedClusters(message!(WeightedCluster {
            clusters: many.iter().map(weighted_cluster).collect(),
        })),
    };
    let mut action = message!(RouteAction {
        cluster_specifier: Some(clusters),
        timeout: plan.timeout.map(duration),
        idle_timeout: plan.idle_timeout.map(duration),
        retry_policy: plan.retry.as_ref().map(retry),
        host_rewrite_specifier: match &plan.host_rewrite {
            Some(host) => Some(HostRewriteSpecifier::HostRewriteLiteral(host.clone())),
            None => plan.host_of_server.then(|| HostRewriteSpecifier::AutoHostRewrite(boolean(true))),
        },
        request_mirror_policies: plan
            .mirrors
            .iter()
            .map(|m| message!(RequestMirrorPolicy {
                cluster: m.cluster.clone(),
                runtime_fraction: Some(fraction(m.share)),
                // Keep the original `Host` header on mirrored requests. By default Envoy appends
                // `-shadow`, which the server would not recognise.
                disable_shadow_host_suffix_append: true,
            }))
            .collect(),
        hash_policy: plan.hash.iter().map(balancer::hash).collect(),
    });
    match &plan.path_rewrite {
        Some(PathRewritePlan::Prefix(path)) => action.prefix_rewrite = path.clone(),
        Some(PathRewritePlan::Regex { pattern, with }) => action.regex_rewrite = Some(substitution(pattern, with)),
        None => {}
    }
    action
}

fn substitution(pattern: &str, with: &str) -> RegexMatchAndSubstitute {
    message!(RegexMatchAndSubstitute {
        pattern: Some(regex(pattern)),
        substitution: with.into(),
    })
}

fn redirect(plan: &RedirectPlan) -> RedirectAction {
    message!(RedirectAction {
        host_redirect: plan.host.clone().unwrap_or_default(),
        port_redirect: plan.port.unwrap_or_default(),
        response_code: match plan.status {
            301 => RedirectResponseCode::MovedPermanently,
            303 => RedirectResponseCode::SeeOther,
            307 => RedirectResponseCode::TemporaryRedirect,
            308 => RedirectResponseCode::PermanentRedirect,
            _ => RedirectResponseCode::Found,
        }
        .into(),
        scheme_rewrite_specifier: plan.scheme.clone().map(SchemeRewriteSpecifier::SchemeRedirect),
        path_rewrite_specifier: plan.path.as_ref().map(|path| match path {
            RedirectPath::Full(path) => PathRewriteSpecifier::PathRedirect(path.clone()),
            RedirectPath::Rewrite(PathRewritePlan::Prefix(path)) => PathRewriteSpecifier::PrefixRewrite(path.clone()),
            RedirectPath::Rewrite(PathRewritePlan::Regex { pattern, with }) => {
                PathRewriteSpecifier::RegexRewrite(substitution(pattern, with))
            }
        }),
    })
}

fn retry(plan: &RetryPolicy) -> RetryMessage {
    let methods = plan.retriable_methods.iter().map(|m| header(&method(m)));
    message!(RetryMessage {
        retry_on: plan.retry_on.clone(),
        num_retries: plan.num_retries.map(uint),
        per_try_timeout: plan.per_try_timeout.map(duration),
        retry_back_off: plan.back_off.as_ref().map(|b| message!(RetryBackOff {
            base_interval: Some(duration(b.base)),
            max_interval: b.max.map(duration),
        })),
        rate_limited_retry_back_off: plan.rate_limited_back_off.as_ref().map(|b| message!(RateLimitedRetryBackOff {
            reset_headers: b
                .reset_headers
                .iter()
                .map(|h| message!(ResetHeader {
                    name: h.name.clone(),
                    format: match h.format {
                        ResetFormat::Seconds => ResetHeaderFormat::Seconds,
                        ResetFormat::UnixTimestamp => ResetHeaderFormat::UnixTimestamp,
                    }
                    .into(),
                }))
                .collect(),
            max_interval: b.max.map(duration),
        })),
        retriable_status_codes: plan.retriable_status_codes.clone(),
        retriable_headers: plan.retriable_response_headers.iter().map(header).collect(),
        retriable_request_headers: methods.chain(plan.retriable_request_headers.iter().map(header)).collect(),
        retry_host_predicate: plan.host_predicates.iter().map(host_predicate).collect(),
        retry_priority: plan.previous_priorities.map(|update_frequency| message!(RetryPriority {
            name: "envoy.retry_priorities.previous_priorities".into(),
            config_type: Some(retry_priority::ConfigType::TypedConfig(pack_any(message!(
                PreviousPrioritiesConfig { update_frequency }
            )))),
        })),
        host_selection_retry_max_attempts: plan.host_selection_max_attempts.unwrap_or_default(),
    })
}

fn host_predicate(plan: &HostPredicate) -> RetryHostPredicate {
    let (name, config) = match plan {
        HostPredicate::PreviousHosts => (
            "envoy.retry_host_predicates.previous_hosts",
            pack_any(PreviousHostsPredicate::default()),
        ),
        HostPredicate::OmitHostMetadata(tags) => {
            let config = message!(OmitHostMetadataConfig {
                metadata_match: Some(metadata(&["envoy.lb"], tags)),
            });
            ("envoy.retry_host_predicates.omit_host_metadata", pack_any(config))
        }
    };
    message!(RetryHostPredicate {
        name: name.into(),
        config_type: Some(retry_host_predicate::ConfigType::TypedConfig(config)),
    })
}

#[cfg(test)]
mod tests {
    use super::format_safe;

    #[test]
    fn stray_percent_signs_are_doubled_and_commands_kept() {
        for (value, want) in [
            ("plain", "plain"),
            ("%%", "%%"),
            ("a %REQ(x-y?z):12% b", "a %REQ(x-y?z):12% b"),
            ("100%", "100%%"),
            ("50% off %", "50%% off %%"),
            ("%UNKNOWN%", "%%UNKNOWN%%"),
        ] {
            assert_eq!(format_safe(value), want);
        }
    }
}
