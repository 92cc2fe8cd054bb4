//! Tests when the trouble of one edge is noticed, and when it ends.
use ursa_traffic::CallCounts;
use ursa_traffic::detector::{AlarmKind, AnomalyDetector, AnomalyLevel, DetectorSample, EdgeAnomaly, MeanBadCallRatios};

const NOW: u64 = 1_800_000_000;
/// A notice ends after this many seconds without a call.
const SILENT: u64 = 300;

/// One edge, with a simulated clock.
struct Calls {
    watch: AnomalyDetector,
    now: u64,
}

impl Calls {
    /// Simulates an hour with 100 calls every 10 s, and an occasional failure.
    fn usual() -> Self {
        let mut calls = Self {
            watch: AnomalyDetector::default(),
            now: NOW,
        };
        for number in 0..360 {
            calls.step(100, u64::from(number % 10 == 0));
        }
        calls
    }

    fn step(&mut self, calls: u64, failed: u64) -> Option<EdgeAnomaly> {
        self.now += 10;
        let step = DetectorSample {
            at: self.now,
            seconds: 10,
            calls,
            failed,
            ..DetectorSample::default()
        };
        self.watch.take(&step, &MeanBadCallRatios::default());
        self.watch.troubles().next()
    }

    /// Returns the seconds until the edge has trouble of this level. With `None`, until it has no trouble.
    fn until(&mut self, level: Option<AnomalyLevel>, calls: u64, failed: u64) -> u64 {
        let begin = self.now;
        while self.step(calls, failed).map(|trouble| trouble.level) != level {
            assert!(self.now < begin + 3600, "{level:?} never comes");
        }
        self.now - begin
    }
}

#[test]
fn failures_raise_a_notice_then_an_alarm_and_clear_soon() {
    let mut calls = Calls::usual();
    let begin = calls.now;
    assert_eq!(calls.until(Some(AnomalyLevel::Notice), 100, 40), 60);
    assert_eq!(calls.until(Some(AnomalyLevel::Alarm), 100, 40), 80);
    let trouble = calls.watch.troubles().next().unwrap();
    assert_eq!((trouble.kind, trouble.since, trouble.bad), (AlarmKind::Failed, begin, 14 * 40));
    assert!(trouble.usual < 0.01 && (trouble.share - 0.4).abs() < 1e-6, "{trouble:?}");
    assert_eq!(calls.watch.health().worse_since, Some((begin - 10, begin)));
    assert_eq!(calls.until(None, 100, 0), 60);
    // The trouble does not come back.
    assert!((0..100).all(|_| calls.step(100, 0).is_none()));
    assert_eq!(calls.watch.health().worse_since, None);
}

#[test]
fn new_edge_is_evaluated_only_after_two_minutes() {
    let mut calls = Calls {
        watch: AnomalyDetector::default(),
        now: NOW,
    };
    assert!((0..12).all(|_| calls.step(20, 0).is_none()));
    assert_eq!(calls.until(Some(AnomalyLevel::Notice), 20, 10), 60);
    assert_eq!(calls.watch.troubles().next().unwrap().since, NOW + 120);
}

#[test]
fn short_failure_burst_raises_nothing() {
    let mut calls = Calls::usual();
    for _ in 0..10 {
        assert!((0..4).all(|_| calls.step(100, 100).is_none()));
        assert!((0..60).all(|_| calls.step(100, 0).is_none()));
    }
}

#[test]
fn flapping_failures_are_one_alarm() {
    let mut calls = Calls::usual();
    calls.until(Some(AnomalyLevel::Alarm), 100, 40);
    for _ in 0..20 {
        assert!((0..3).all(|_| calls.step(100, 0).is_some()));
        assert!((0..3).all(|_| calls.step(100, 40).is_some()));
    }
}

#[test]
fn few_successful_calls_resolve_an_alarm() {
    let mut calls = Calls::usual();
    calls.until(Some(AnomalyLevel::Alarm), 2, 2);
    assert!(calls.until(None, 2, 0) <= 120);
}

#[test]
fn notice_ends_when_traffic_stops_but_an_alarm_stays() {
    let mut calls = Calls::usual();
    calls.until(Some(AnomalyLevel::Notice), 100, 100);
    assert_eq!(calls.until(None, 0, 0), SILENT);
    calls.until(Some(AnomalyLevel::Alarm), 100, 100);
    assert!((0..100).all(|_| calls.step(0, 0).is_some()));
}

#[test]
fn lasting_failures_never_become_the_baseline() {
    let mut calls = Calls::usual();
    calls.until(Some(AnomalyLevel::Alarm), 100, 30);
    assert!((0..2000).all(|_| calls.step(100, 30).is_some()));
}

#[test]
fn restored_baseline_detects_failures_that_began_before_a_restart() {
    let counts = |requests, status_5xx| CallCounts {
        requests,
        status_5xx,
        ..CallCounts::default()
    };
    let level = |minutes: usize| {
        let mut watch = AnomalyDetector::default();
        (0..minutes).for_each(|_| watch.recall(60, &counts(600, 0)));
        (1..=18).for_each(|step| watch.count(NOW + 10 * step, 10, &counts(100, 40), &MeanBadCallRatios::default()));
        watch.troubles().next().map(|trouble| trouble.level)
    };
    assert_eq!((level(0), level(60)), (None, Some(AnomalyLevel::Alarm)));
}

#[test]
fn overlong_sampling_steps_are_ignored() {
    let mut calls = Calls::usual();
    let step = DetectorSample {
        at: calls.now + 60,
        seconds: 60,
        calls: 600,
        failed: 600,
        ..DetectorSample::default()
    };
    let before = calls.watch.health();
    calls.watch.take(&step, &MeanBadCallRatios::default());
    assert_eq!(calls.watch.health(), before);
}

#[test]
fn timeouts_and_responses_above_the_baseline_percentile_are_slow() {
    let usual = MeanBadCallRatios::default();
    let mut watch = AnomalyDetector::default();
    let mut now = NOW;
    let mut step = |slow: u64, timeouts: u64| {
        now += 10;
        let mut counts = CallCounts {
            requests: 100,
            timeouts,
            ..CallCounts::default()
        };
        // Most calls have exactly the latency of the 95th percentile. This is common, because Envoy measures in whole milliseconds.
        counts.latency.count(3.0, 100 - slow - timeouts);
        counts.latency.count(200.0, slow);
        watch.count(now, 10, &counts, &usual);
        watch.troubles().map(|trouble| trouble.kind).next()
    };
    assert!((0..400).all(|number| step(number % 4, 0).is_none()));
    let slow = (0..10).map(|_| step(60, 0)).last();
    assert_eq!(slow, Some(Some(AlarmKind::Slow)));
    // The baseline does not learn from the slow calls, so the trouble continues.
    assert!((0..60).all(|_| step(60, 0).is_some()));
    assert!((0..20).map(|_| step(0, 0)).last() == Some(None));
    assert!((0..10).map(|_| step(0, 60)).last() == Some(Some(AlarmKind::Slow)));
}
