//! Tests how zones share a rate limit quota that the leader of the global control plane counts. The clock is simulated.

use ursa_proto::peer::QuotaRequest;
use ursa_sync::quotas::QuotaLedger;

use super::*;

/// The leader's clock at the start: the beginning of a minute.
const START: u64 = 1_800_000_000_000;

fn terms(requests: u32, window_ms: u64) -> RateLimitParams {
    RateLimitParams {
        policy: "p".into(),
        requests,
        window_ms,
        ..RateLimitParams::default()
    }
}

struct Zone {
    name: &'static str,
    stocks: QuotaAllowances,
    /// Number of times that the zone has requested quota from the global control plane.
    asked: u32,
}

impl Zone {
    fn new(name: &'static str) -> Self {
        Self {
            name,
            stocks: QuotaAllowances::new(true),
            asked: 0,
        }
    }

    /// Sends the zone's pending quota requests to the leader of the global control plane. `leader` is `None` if the leader is unreachable.
    fn ask(&mut self, now: u64, leader: Option<&mut QuotaLedger>) {
        let (names, asks) = self.stocks.asks(now, 100);
        if asks.is_empty() {
            return;
        }
        self.asked += 1;
        let request = QuotaRequest {
            zone: self.name.into(),
            asks: asks.clone(),
        };
        match leader {
            Some(leader) => {
                let answer = leader.take(START + now, &request).unwrap();
                self.stocks.answered(now, &names, &asks, &answer.grants);
            }
            None => self.stocks.unanswered(now),
        }
    }

    /// Whether one request is allowed. The leader answers immediately.
    fn passes(&mut self, now: u64, terms: &RateLimitParams, mut leader: Option<&mut QuotaLedger>) -> bool {
        let mut has_waited = false;
        loop {
            let verdict = self.stocks.take(now, "q", terms, has_waited).unwrap();
            self.ask(now, leader.as_deref_mut());
            if verdict != QuotaDecision::Wait {
                return verdict == QuotaDecision::Allowed;
            }
            has_waited = true;
        }
    }
}

#[test]
fn small_quota_is_used_exactly_across_zones() {
    let (mut leader, mut a, mut b) = (QuotaLedger::default(), Zone::new("a"), Zone::new("b"));
    let of_minute = terms(10, 60_000);
    let mut passed = 0;
    for now in (0..600).step_by(10) {
        // First only one zone sends requests, then only the other.
        let zone = if now < 60 { &mut a } else { &mut b };
        passed += u32::from(zone.passes(now, &of_minute, Some(&mut leader)));
    }
    assert_eq!(passed, 10);
    assert!(a.passes(60_000, &of_minute, Some(&mut leader)), "the next minute");
    assert!(b.asked <= 6, "a refusal is remembered: {}", b.asked);
}

#[test]
fn steady_load_below_the_rate_passes_with_few_quota_requests() {
    let (mut leader, mut a, mut b) = (QuotaLedger::default(), Zone::new("a"), Zone::new("b"));
    let of_second = terms(1000, 1000);
    let mut waited = 0;
    for now in 0..10_000 {
        // Each zone gets 400 requests per second.
        if now % 5 < 2 {
            for zone in [&mut a, &mut b] {
                let stock = zone.stocks.all.get("q");
                let is_ready = stock.is_some_and(|stock| stock.left > 0 || (now >= stock.ends && stock.next.is_some()));
                waited += u32::from(now >= 2000 && !is_ready);
                assert!(zone.passes(now, &of_second, Some(&mut leader)), "{now}");
            }
        }
    }
    assert_eq!(waited, 0, "what is needed is there before it is needed");
    assert!(a.asked < 400, "4,000 requests took {} questions", a.asked);
}

#[test]
fn overloaded_zones_together_pass_only_the_configured_rate() {
    let (mut leader, mut a, mut b) = (QuotaLedger::default(), Zone::new("a"), Zone::new("b"));
    let of_second = terms(100, 1000);
    let mut passed = [0, 0];
    for now in 0..10_000 {
        for (zone, passed) in [&mut a, &mut b].into_iter().zip(&mut passed) {
            *passed += u32::from(zone.passes(now, &of_second, Some(&mut leader)));
        }
    }
    assert!((950..=1000).contains(&(passed[0] + passed[1])), "{passed:?} of 1,000");
    assert!(passed.iter().all(|passed| *passed >= 300), "both get their part: {passed:?}");
}

#[test]
fn without_the_global_a_zone_keeps_to_its_share() {
    let (mut leader, mut a, mut b) = (QuotaLedger::default(), Zone::new("a"), Zone::new("b"));
    let of_second = terms(100, 1000);
    for now in 0..3000 {
        // The zones get 60 and 20 requests per second.
        if now % 50 < 3 {
            assert!(a.passes(now, &of_second, Some(&mut leader)));
        }
        if now % 50 == 0 {
            assert!(b.passes(now, &of_second, Some(&mut leader)));
        }
    }
    let of = |zone: &mut Zone, from: u64| (from..from + 1000).filter(|now| zone.passes(*now, &of_second, None)).count();
    let (_rest_of_window, a_alone, b_alone) = (of(&mut a, 3000), of(&mut a, 4000), of(&mut b, 4000));
    assert!(
        (70..=80).contains(&a_alone) && (20..=30).contains(&b_alone),
        "{a_alone} and {b_alone}"
    );
    // The zone retries the leader each second, and uses its answers as soon as it responds.
    assert!(a.asked > 3);
    a.passes(9000, &of_second, Some(&mut leader));
    assert_eq!(a.stocks.away, None);
    // A zone that never reached the leader uses the whole quota. A zone's share is never zero.
    assert_eq!(of(&mut Zone::new("c"), 0), 100);
    a.stocks.all.get_mut("q").unwrap().share = 0;
    assert!(of(&mut a, 20_000) >= 1);
}

#[test]
fn zone_local_policy_needs_no_quota_requests() {
    let mut zone = Zone::new("a");
    let own = RateLimitParams {
        own: true,
        ..terms(3, 1000)
    };
    let passed = |zone: &mut Zone, now| (0..5).filter(|_| zone.passes(now, &own, None)).count();
    assert_eq!((passed(&mut zone, 0), passed(&mut zone, 999), passed(&mut zone, 1000)), (3, 0, 3));
    assert_eq!(zone.asked, 0);
    let mut alone = QuotaAllowances::new(false);
    let verdicts = [0, 1].map(|now| alone.take(now, "q", &terms(1, 1000), false).unwrap());
    assert_eq!(verdicts, [QuotaDecision::Allowed, QuotaDecision::Refused { again_ms: 999 }]);
}

#[test]
fn unused_quotas_are_forgotten() {
    let mut stocks = QuotaAllowances::new(false);
    for i in 0..10_000_u64 {
        stocks.take(i * 1000, &i.to_string(), &terms(1, 1000), false).unwrap();
    }
    assert!(stocks.all.len() <= 64, "{}", stocks.all.len());
}
