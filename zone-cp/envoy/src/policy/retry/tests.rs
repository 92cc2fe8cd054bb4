//! Tests the Envoy settings for a MeshRetry.

use serde_json::{Value, json};
use ursa_model::Labels;

use super::*;
use crate::plan::retry::IDEMPOTENT_METHODS;

fn policy(conf: Value, protocol: &str) -> Option<RetryPolicy> {
    let conf: RetryConf = serde_json::from_value(conf).unwrap();
    retry_policy(&conf, protocol).flatten()
}

fn http(conf: Value) -> RetryPolicy {
    policy(json!({"http": conf}), "http").unwrap()
}

#[test]
fn empty_conf_gives_the_default_retry_policy() {
    let want = RetryPolicy {
        retry_on: "gateway-error,connect-failure,refused-stream".into(),
        repeats_answers: true,
        ..RetryPolicy::default()
    };
    assert_eq!(http(json!({})), want);
    let grpc = policy(json!({"grpc": {}}), "grpc").unwrap();
    assert_eq!(
        grpc.retry_on,
        "cancelled,connect-failure,gateway-error,refused-stream,reset,resource-exhausted,unavailable"
    );
    for (conf, protocol) in [
        (json!({"http": {}}), "http2"),
        (json!({"http": {}}), "grpc"),
        (json!({}), "http"),
        (json!({"tcp": {}}), "tcp"),
    ] {
        assert_eq!(retry_policy(&serde_json::from_value(conf).unwrap(), protocol), None);
    }
}

#[test]
fn default_retry_on_list_gives_the_safe_policy() {
    let back_off = json!({"baseInterval": "25ms", "maxInterval": "250ms"});
    let conf = |retry_on: &[&str]| json!({"numRetries": 5, "backOff": back_off, "retryOn": retry_on});
    assert_eq!(http(conf(&defaults::HTTP_RETRY_ON)), safe::default_policy());
    // If `retryOn` lists the default conditions in a different order, it is treated as a custom list. As in Kuma, exactly the listed
    // conditions and methods are then retried.
    let mut other = defaults::HTTP_RETRY_ON;
    other.swap(0, 1);
    let other = http(conf(&other));
    assert_eq!(other.retry_on, "connect-failure,reset,refused-stream");
    assert_eq!(other.retriable_methods, IDEMPOTENT_METHODS);
    assert!(!other.idempotent_only);

    let mut earlier = defaults::HTTP_RETRY_ON;
    earlier[0] = "GatewayError";
    let earlier = http(conf(&earlier));
    assert!(earlier.retry_on == HTTP_RETRY_ON && earlier.idempotent_only && earlier.repeats_answers);
}

#[test]
fn zero_switches_retries_off() {
    assert_eq!(policy(json!({"http": {"numRetries": 0, "perTryTimeout": "1s"}}), "http"), None);
    assert_eq!(policy(json!({"grpc": {"numRetries": 0}}), "grpc"), None);
    assert_eq!(
        retry_policy(&serde_json::from_value(json!({"http": {"numRetries": 0}})).unwrap(), "http"),
        Some(None)
    );
}

#[test]
fn retry_on_maps_to_envoy_conditions_codes_and_methods() {
    for (list, want, codes, methods) in [
        (json!(["5xx", "Reset", "Retriable4xx"]), "5xx,reset,retriable-4xx", vec![], vec![]),
        (
            json!(["503", "429"]),
            "gateway-error,connect-failure,refused-stream,retriable-status-codes",
            vec![503, 429],
            vec![],
        ),
        (json!(["5xx", "503"]), "5xx,retriable-status-codes", vec![503], vec![]),
        (
            json!(["HttpMethodGet", "HttpMethodHead"]),
            "gateway-error,connect-failure,refused-stream",
            vec![],
            vec!["GET", "HEAD"],
        ),
        (json!([]), "gateway-error,connect-failure,refused-stream", vec![], vec![]),
    ] {
        let got = http(json!({"retryOn": list}));
        assert_eq!(
            (got.retry_on.as_str(), got.retriable_status_codes, got.retriable_methods),
            (want, codes, methods.into_iter().map(String::from).collect())
        );
    }
    let grpc = policy(json!({"grpc": {"retryOn": ["Canceled", "Unavailable"]}}), "grpc").unwrap();
    assert_eq!(grpc.retry_on, "cancelled,unavailable");
}

#[test]
fn back_off_is_always_valid_for_envoy() {
    let ms = Duration::from_millis;
    for (conf, base, max) in [
        (json!({"baseInterval": "1s", "maxInterval": "2s"}), ms(1000), Some(ms(2000))),
        (json!({"baseInterval": "1s"}), ms(1000), None),
        (json!({"maxInterval": "2s"}), ms(25), Some(ms(2000))),
        (json!({"baseInterval": "3s", "maxInterval": "2s"}), ms(3000), Some(ms(3000))),
        (json!({}), ms(25), None),
    ] {
        assert_eq!(http(json!({"backOff": conf})).back_off, Some(BackOffPlan { base, max }), "{conf}");
    }
    assert_eq!(
        http(json!({"rateLimitedBackOff": {"maxInterval": "1s"}})).rate_limited_back_off,
        None
    );
    let limited =
        http(json!({"rateLimitedBackOff": {"resetHeaders": [{"name": "retry-after", "format": "Seconds"}], "maxInterval": "1s"}}));
    assert_eq!(limited.rate_limited_back_off.unwrap().max, Some(ms(1000)));
}

#[test]
fn remaining_retry_fields_are_translated() {
    let got = http(json!({
        "numRetries": 3, "perTryTimeout": "0s",
        "retriableRequestHeaders": [{"name": "a", "value": "b"}], "retriableResponseHeaders": [{"type": "Present", "name": "c"}],
        "hostSelection": [{"predicate": "OmitPreviousHosts"}, {"predicate": "OmitHostsWithTags", "tags": {"x": "y"}},
                          {"predicate": "OmitPreviousPriorities", "updateFrequency": 4}],
        "hostSelectionMaxAttempts": 7
    }));
    assert_eq!((got.num_retries, got.per_try_timeout), (Some(3), Some(Duration::ZERO)));
    assert_eq!((got.retriable_request_headers.len(), got.retriable_response_headers.len()), (1, 1));
    assert!(got.retry_on.ends_with(",retriable-headers"), "{}", got.retry_on);
    let tags = Labels::from([("x".into(), "y".into())]);
    assert_eq!(
        got.host_predicates,
        [HostPredicate::PreviousHosts, HostPredicate::OmitHostMetadata(tags)]
    );
    assert_eq!((got.previous_priorities, got.host_selection_max_attempts), (Some(4), Some(7)));
}
