//! Tests how several zones share a quota.

use super::*;

const SECOND: u64 = 1000;
/// The start time of a quota window, in milliseconds since 1970.
const START: u64 = 1_800_000_000_000;

fn ask(requests: u32, want: u32) -> QuotaAsk {
    QuotaAsk {
        quota: "q".into(),
        requests,
        window_ms: SECOND,
        want,
        ..QuotaAsk::default()
    }
}

fn take(ledger: &mut QuotaLedger, now: u64, zone: &str, ask: QuotaAsk) -> QuotaGrant {
    let request = QuotaRequest {
        zone: zone.into(),
        asks: vec![ask],
    };
    ledger.take(now, &request).unwrap().grants.remove(0)
}

#[test]
fn zones_together_get_no_more_than_the_quota() {
    let mut ledger = QuotaLedger::default();
    assert_eq!(take(&mut ledger, START + 100, "a", ask(10, 4)).granted, 4);
    assert_eq!(take(&mut ledger, START + 200, "b", ask(10, 4)).granted, 4);
    let last = take(&mut ledger, START + 300, "a", ask(10, 4));
    assert_eq!(
        (last.granted, last.again_ms, last.remaining_ms),
        (2, 700, 700),
        "and nothing more in this window"
    );
    assert_eq!(take(&mut ledger, START + 999, "b", ask(10, 1)).granted, 0);
    assert_eq!(
        take(&mut ledger, START + SECOND, "b", ask(10, 9)).granted,
        9,
        "the next one is a new one"
    );
}

#[test]
fn prefetched_quota_counts_against_the_next_window() {
    let mut ledger = QuotaLedger::default();
    let ahead = |want| QuotaAsk {
        ahead: true,
        ..ask(10, want)
    };
    assert_eq!(take(&mut ledger, START, "a", ask(10, 10)).granted, 10);
    assert_eq!(take(&mut ledger, START + 900, "a", ahead(7)).granted, 7);
    assert_eq!(take(&mut ledger, START + 900, "b", ahead(7)).granted, 3);
    assert_eq!(take(&mut ledger, START + SECOND, "b", ask(10, 1)).granted, 0);
    assert_eq!(take(&mut ledger, START + 2 * SECOND, "b", ask(10, 10)).granted, 10);
}

#[test]
fn flooding_zone_cannot_starve_the_others() {
    let mut ledger = QuotaLedger::default();
    let with = |want, demand| QuotaAsk { demand, ..ask(100, want) };
    for window in 0..3 {
        let start = START + window * SECOND;
        let first = take(&mut ledger, start, "flood", with(1000, 10_000));
        if window > 0 {
            assert_eq!(first.granted, 70, "30 are kept for the other one");
            assert!((10..=1000).contains(&first.again_ms), "it may leave some over: {first:?}");
        }
        let mut got = 0;
        for tenth in 0..10 {
            got += take(&mut ledger, start + tenth * 100, "calm", with(3, 30)).granted;
            take(&mut ledger, start + tenth * 100 + 50, "flood", with(1000, 10_000));
        }
        assert!(window == 0 || got >= 29, "{got} of 30 in window {window}");
    }
    // Both zones flood the service, and each gets half.
    for (zone, want) in [("flood", 50), ("calm", 50)] {
        take(&mut ledger, START + 3 * SECOND, zone, with(0, 10_000));
        let now = START + 4 * SECOND;
        take(&mut ledger, now, "calm", with(0, 10_000));
        assert_eq!(take(&mut ledger, now, zone, with(1000, 10_000)).granted, want);
    }
    // No quota is reserved any more for a zone that has not asked for one second.
    let later = START + 6 * SECOND;
    assert_eq!(take(&mut ledger, later, "flood", with(1000, 10_000)).granted, 100);
}

#[test]
fn new_leader_learns_earlier_grants_from_the_zones() {
    let before = |taken| QuotaAsk {
        window: START / SECOND,
        taken,
        ..ask(10, 5)
    };
    let mut ledger = QuotaLedger::default();
    assert_eq!(take(&mut ledger, START + 100, "a", before(6)).granted, 4);
    assert_eq!(take(&mut ledger, START + 200, "b", before(0)).granted, 0);
    assert_eq!(
        take(&mut QuotaLedger::default(), START + SECOND, "a", before(6)).granted,
        5,
        "of another window"
    );
}

#[test]
fn re_elected_leader_learns_grants_of_the_interim_leader() {
    let mut ledger = QuotaLedger::default();
    assert_eq!(take(&mut ledger, START, "a", ask(10, 2)).granted, 2);
    let of_another = QuotaAsk {
        window: START / SECOND,
        taken: 7,
        ..ask(10, 5)
    };
    assert_eq!(take(&mut ledger, START + 500, "a", of_another).granted, 3);
}

#[test]
fn grant_includes_the_zones_share_of_demand() {
    let mut ledger = QuotaLedger::default();
    assert_eq!(take(&mut ledger, START, "a", ask(100, 30)).share, 1000);
    assert_eq!(take(&mut ledger, START, "b", ask(100, 10)).share, 250);
    assert_eq!(take(&mut ledger, START + SECOND, "a", ask(100, 0)).share, 750);
}

#[test]
fn unused_quotas_are_forgotten_and_bad_questions_refused() {
    let mut ledger = QuotaLedger::default();
    for i in 0..1000 {
        let one = QuotaAsk {
            quota: i.to_string(),
            ..ask(1, 1)
        };
        take(&mut ledger, START + i * SECOND, "a", one);
    }
    assert!(ledger.quotas.len() <= 64, "{}", ledger.quotas.len());
    let request = |asks| QuotaRequest { zone: "a".into(), asks };
    let none = QuotaAsk { window_ms: 0, ..ask(1, 1) };
    for asks in [vec![none], vec![ask(1, 1); MAX_QUOTAS_PER_REQUEST + 1]] {
        assert!(ledger.take(START, &request(asks)).is_err());
    }
}
