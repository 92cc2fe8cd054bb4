//! Tests the Envoy settings for a MeshCircuitBreaker.

use std::time::Duration;

use serde_json::{Value, json};
use ursa_model::kind::mesh_circuit_breaker::FailurePercentageDetector;

use super::*;

fn conf(v: Value) -> CircuitBreakerPlan {
    CircuitBreakerPlan::from(&serde_json::from_value::<CircuitBreakerConf>(v).unwrap())
}

#[test]
fn absent_fields_keep_envoys_defaults() {
    assert_eq!(conf(json!({})), CircuitBreakerPlan::default());
    assert_eq!(conf(json!({"connectionLimits": {"maxRetries": 3}})).limits.max_retries, Some(3));
    let disabled = json!({"outlierDetection": {"disabled": true, "detectors": {"totalFailures": {"consecutive": 1}}}});
    assert_eq!(conf(disabled).outliers, None);
}

#[test]
fn detectors_without_a_threshold_are_disabled() {
    let got =
        conf(json!({"outlierDetection": {"interval": "5s", "detectors": {"totalFailures": {}, "gatewayFailures": {"consecutive": 2}}}}));
    let want = OutlierDetectionPlan {
        interval: Some(Duration::from_secs(5)),
        consecutive_gateway_failure: Some(2),
        ejects_one_host: true,
        ..OutlierDetectionPlan::default()
    };
    assert_eq!(got.outliers, Some(want));
}

#[test]
fn every_outlier_detection_field_is_translated() {
    let got = conf(json!({"outlierDetection": {
        "disabled": false, "baseEjectionTime": "30s", "maxEjectionPercent": 20, "splitExternalAndLocalErrors": true, "healthyPanicThreshold": "62.9",
        "detectors": {
            "totalFailures": {"consecutive": 1}, "localOriginFailures": {"consecutive": 3},
            "successRate": {"minimumHosts": 5, "standardDeviationFactor": "1.9"},
            "failurePercentage": {"requestVolume": 50, "threshold": 85}
        }
    }}));
    let want = OutlierDetectionPlan {
        interval: None,
        base_ejection_time: Some(Duration::from_secs(30)),
        max_ejection_time: None,
        max_ejection_percent: Some(20),
        ejects_one_host: false,
        split_errors: true,
        consecutive_5xx: Some(1),
        consecutive_gateway_failure: None,
        consecutive_local_origin_failure: Some(3),
        success_rate: Some(SuccessRatePlan {
            minimum_hosts: Some(5),
            request_volume: None,
            stdev_factor: Some(1900),
        }),
        failure_percentage: Some(FailurePercentageDetector {
            minimum_hosts: None,
            request_volume: Some(50),
            threshold: Some(85),
        }),
        ejects_unconnected: false,
        ignores_application: false,
        at_once: false,
        healthy_panic_millionths: Some(62_900_000),
    };
    assert_eq!(got.outliers, Some(want));
    let factor = |f: Value| {
        let detectors = json!({"successRate": {"standardDeviationFactor": f}});
        conf(json!({"outlierDetection": {"detectors": detectors}}))
            .outliers
            .unwrap()
            .success_rate
            .unwrap()
            .stdev_factor
    };
    assert_eq!(
        (factor(json!(2)), factor(json!("nonsense")), factor(json!(-1))),
        (Some(2000), None, None)
    );
}
