//! Tests what a zone does during a CA rotation, and the warning when half of a CA's lifetime has passed.

use ursa_model::kind::secret::Secret;
use ursa_pki::TrustBundle;
use ursa_zone_cp::aging::CertExpiryWarnings;

use super::*;

const GLOBAL: [(&str, &str); 1] = [("kuma.io/origin", "global")];

fn zone() -> Zone {
    let mut z = Zone::new();
    let provider = json!({"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}});
    let spec = json!({"selector": {"dataplane": {"matchLabels": {}}}, "provider": provider});
    z.apply(vec![put(Kind::MeshIdentity, "id", spec, &GLOBAL)]);
    z.settle(Timestamp(1));
    z
}

impl Zone {
    fn rotate(&mut self, spec: Value) {
        self.apply(vec![put(Kind::CaRotation, "id", spec, &GLOBAL)]);
        self.settle(Timestamp(1));
        assert_eq!(self.problems, Vec::<String>::new());
    }

    /// The fingerprint of the certificate in a Secret.
    fn ca(&self, secret: &str) -> Option<String> {
        let pem = self
            .state
            .view()
            .get(&key(Kind::Secret, secret))?
            .spec::<Secret>()
            .unwrap()
            .bytes()
            .unwrap();
        Some(
            TrustBundle::parse(&String::from_utf8(pem).unwrap()).unwrap().certificates()[0]
                .fingerprint()
                .to_string(),
        )
    }

    fn trusts(&self, roots: &[&String]) -> bool {
        let bundles = self.world.mesh("default").unwrap().trusted.bundles.values();
        let trusted: Vec<String> = bundles
            .flat_map(TrustBundle::certificates)
            .map(|root| root.fingerprint().to_string())
            .collect();
        trusted.len() == roots.len() && roots.iter().all(|root| trusted.contains(root))
    }

    fn secrets(&self) -> usize {
        self.state.view().list(Kind::Secret).count()
    }
}

#[test]
fn rotation_trusts_the_new_ca_then_issues_then_drops_the_old_root() {
    let mut z = zone();
    let old = z.ca("id-root-ca").unwrap();
    z.rotate(json!({"id": "1", "step": "Trust"}));
    let new = z.ca("id-root-ca-next").unwrap();
    assert!(z.trusts(&[&old, &new]));
    for issuing in [json!({"east": new}), json!({"west": "another CA"})] {
        z.rotate(json!({"id": "1", "step": "Issue", "issuing": issuing}));
        assert_eq!(z.ca("id-root-ca").unwrap(), old);
    }
    z.rotate(json!({"id": "1", "step": "Issue", "issuing": {"west": new}}));
    assert!(z.ca("id-root-ca").unwrap() == new && z.trusts(&[&old, &new]));
    z.rotate(json!({"id": "1", "step": "Retire", "issuing": {"west": new}}));
    assert!(z.trusts(&[&new]) && z.secrets() == 2);
}

#[test]
fn abort_drops_an_unused_ca_and_keeps_a_used_one() {
    let mut z = zone();
    let first = z.ca("id-root-ca").unwrap();
    for end in [
        json!({"id": "1", "step": "Aborted"}),
        json!({"id": "1", "step": "Trust", "without": ["west"]}),
    ] {
        z.rotate(json!({"id": "1", "step": "Trust"}));
        z.rotate(end);
        assert!(z.trusts(&[&first]) && z.secrets() == 2);
    }
    let change_over = |z: &mut Zone, id: &str| {
        z.rotate(json!({"id": id, "step": "Trust"}));
        let new = z.ca("id-root-ca-next").unwrap();
        z.rotate(json!({"id": id, "step": "Issue", "issuing": {"west": new}}));
        new
    };
    let second = change_over(&mut z, "2");
    z.rotate(json!({"id": "2", "step": "Aborted"}));
    assert!(z.ca("id-root-ca").unwrap() == second && z.trusts(&[&first, &second]));
    let third = change_over(&mut z, "3");
    z.rotate(json!({"id": "3", "step": "Retire"}));
    assert!(z.trusts(&[&third]), "the next rotation removes both old roots");
}

#[test]
fn aging_ca_warns_daily_from_half_its_lifetime() {
    let (z, mut aging) = (zone(), CertExpiryWarnings::default());
    let mut after = |hours| aging.due_warnings(&z.world, OffsetDateTime::now_utc() + Duration::hours(hours));
    let year = 365 * 24;
    assert!(after(4 * year).is_empty());
    assert!(after(6 * year)[0].message.contains("`ursactl ca rotate id --mesh default`"));
    assert_eq!([23, 25].map(|hours| after(6 * year + hours).len()), [0, 1]);
}
