//! Tests the conditions that a CA rotation waits for.

use ursa_model::kind::ca_rotation::{CaRotation, CaRotationStep};
use ursa_questions::survey::{CaSummary, IdentityCaStatus, ProxySample, ZoneCaStatus, ZoneReplies};
use ursa_traffic::picture::MissingZone;

use crate::{ca, relays::RelayByZone};

const ZONES: [&str; 4] = ["a", "b", "c", "d"];

fn next(identity: &str, rotation: &CaRotation, survey: &ZoneReplies<ZoneCaStatus>) -> Result<CaRotation, String> {
    ca::next(identity, rotation, survey, &RelayByZone::new())
}

fn rotation() -> CaRotation {
    let id = "1".to_owned();
    CaRotation {
        id,
        ..CaRotation::default()
    }
}

/// Returns reports in which each zone has created its new CA and has all new root certificates.
fn prepared() -> ZoneReplies<ZoneCaStatus> {
    let zone = |name: &str| ZoneCaStatus {
        zone: name.to_owned(),
        identities: vec![IdentityCaStatus {
            identity: "identity".to_owned(),
            ca: Some(CaSummary::default()),
            next: Some(CaSummary {
                fingerprint: name.to_owned(),
                rotation: Some("1".to_owned()),
                ..CaSummary::default()
            }),
            ..IdentityCaStatus::default()
        }],
        trusted: ZONES.map(str::to_owned).into(),
        ..ZoneCaStatus::default()
    };
    ZoneReplies {
        zones: ZONES.map(zone).into(),
        missing: Vec::new(),
    }
}

#[test]
fn each_ca_rotation_step_waits_for_its_preconditions() {
    let (mut rotation, mut survey) = (rotation(), prepared());
    let waits = |rotation: &CaRotation, survey: &ZoneReplies<_>| next("identity", rotation, survey).unwrap_err();
    for issuing in [1, 2, 4] {
        rotation = next("identity", &rotation, &survey).unwrap();
        assert_eq!((rotation.step, rotation.issuing.len()), (CaRotationStep::Issue, issuing));
        assert!(waits(&rotation, &survey).ends_with("does not use its new CA yet"));
        for facts in survey.zones.iter_mut().take(issuing).map(|zone| &mut zone.identities[0]) {
            (facts.ca, facts.has_old_roots) = (facts.next.take().or(facts.ca.take()), true);
        }
        survey.zones[issuing - 1].identities[0].old_certificates = 3;
        assert!(waits(&rotation, &survey).ends_with("still has 3 proxies with a certificate of the old CA"));
        survey.zones[issuing - 1].identities[0].old_certificates = 0;
    }
    rotation = next("identity", &rotation, &survey).unwrap();
    assert_eq!(rotation.step, CaRotationStep::Retire);
    assert_eq!(waits(&rotation, &survey), "zone a has not removed its old root yet");
    survey.zones.iter_mut().for_each(|zone| zone.identities[0].has_old_roots = false);
    assert_eq!(next("identity", &rotation, &survey).unwrap().step, CaRotationStep::Done);
}

#[test]
fn no_zone_issues_before_every_proxy_has_the_new_root() {
    type Fault = fn(&mut ZoneReplies<ZoneCaStatus>);
    let offline: Fault = |survey| {
        survey
            .missing
            .extend(survey.zones.pop().map(|d| MissingZone::new(d.zone, "offline")))
    };
    let faults: [(Fault, &str); 5] = [
        (offline, "zone d gives no answer (offline); `--without d`"),
        (
            |survey| survey.zones[3].trusted.clear(),
            "zone d does not have the new root of zone a yet",
        ),
        (
            |survey| survey.zones[3].behind = ProxySample::of(["web-1"]),
            "in zone d, web-1 has not accepted",
        ),
        (
            |survey| survey.zones[3].offline = ProxySample::of(["web-1"]),
            "`--ignore-offline-proxies`",
        ),
        (
            |survey| survey.zones[3].identities[0].next = None,
            "zone d has not made its new CA yet",
        ),
    ];
    for (fault, wanted) in faults {
        let (mut rotation, mut survey) = (rotation(), prepared());
        fault(&mut survey);
        let why = next("identity", &rotation, &survey).unwrap_err();
        assert!(why.contains(wanted), "{why}");
        rotation.without.insert("d".to_owned());
        assert_eq!(
            next("identity", &rotation, &survey).unwrap().step,
            CaRotationStep::Issue,
            "{wanted}"
        );
    }
}

#[test]
fn hidden_zone_gets_no_new_ca_while_its_relay_is_left_out() {
    let (mut rotation, relays) = (rotation(), RelayByZone::from([("a".to_owned(), "b".to_owned())]));
    let next = |rotation: &CaRotation| ca::next("identity", rotation, &prepared(), &relays);
    assert!(next(&rotation).unwrap().issuing.contains_key("a"));
    rotation.without.insert("b".to_owned());
    let why = next(&rotation).unwrap_err();
    assert!(why.contains("no tunnel to its relay b") && why.contains("`--without a`"), "{why}");
    rotation.without.insert("a".to_owned());
    assert!(next(&rotation).unwrap().issuing.contains_key("c"));
}
