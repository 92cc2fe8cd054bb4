//! Tests that a zone gets its CA signed by an external signer, renews the CA, and keeps the CA while the signer fails. OpenSSL acts as the
//! signer.

use std::{
    path::Path,
    process::Command as Program,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
};

use futures::future::BoxFuture;
use ursa_state::GlobalRevision;
use ursa_test_kit::patience;
use ursa_zone_cp::{
    aging::CertExpiryWarnings,
    dp::zone_acks::{OtherZoneAcks, ZoneAckSource},
    signing::CaSigningJobs,
};
use ursa_zone_world::authority::CaState;

use super::*;

#[derive(Default)]
struct Signer {
    is_sealed: AtomicBool,
    hides_root: AtomicBool,
    /// If set, the signer switches to a new root certificate for its next signature.
    changes_root: AtomicBool,
    requests: AtomicUsize,
}

fn openssl(dir: &Path, arguments: &str) -> String {
    let output = Program::new("openssl")
        .args(arguments.split(' '))
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Replaces the signer's root, and returns its certificate.
fn new_root(dir: &Path, name: &str) -> String {
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout root.key";
    let root = openssl(dir, &format!("req -x509 {key} -days 99 -subj /CN={name}"));
    std::fs::write(dir.join("root.crt"), &root).unwrap();
    root
}

/// A mock global control plane. It reports whether the zone `east` has received the changes of the zone under test.
#[derive(Default)]
struct Global {
    east_has_them: AtomicBool,
}

impl ZoneAckSource for Global {
    fn have(&self, _: GlobalRevision, _: std::time::Duration) -> BoxFuture<'_, OtherZoneAcks> {
        let confirmed = self.east_has_them.load(SeqCst);
        Box::pin(std::future::ready(OtherZoneAcks {
            confirmed,
            behind: Vec::from_iter((!confirmed).then(|| "east".to_owned())),
            reason: None,
        }))
    }
}

struct Bed {
    zone: Zone,
    signing: CaSigningJobs,
    signer: Arc<Signer>,
    global: Arc<Global>,
    root: String,
}

impl Bed {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = new_root(dir.path(), "root");
        std::fs::write(dir.path().join("ca.ext"), "basicConstraints=critical,CA:TRUE\n").unwrap();
        let signer = Arc::new(Signer::default());
        let (state, global) = (signer.clone(), Arc::new(Global::default()));
        let signing = CaSigningJobs::new(Arc::new(move |_, request, lifetime| {
            state.requests.fetch_add(1, SeqCst);
            if state.changes_root.swap(false, SeqCst) {
                new_root(dir.path(), "next");
            }
            let above = std::fs::read_to_string(dir.path().join("root.crt")).unwrap();
            std::fs::write(dir.path().join("ca.csr"), request.csr_pem).unwrap();
            let days = lifetime.as_secs() / 86_400;
            let own = openssl(
                dir.path(),
                &format!("x509 -req -in ca.csr -CA root.crt -CAkey root.key -extfile ca.ext -days {days}"),
            );
            Box::pin(std::future::ready(
                match (state.is_sealed.load(SeqCst), state.hides_root.load(SeqCst)) {
                    (true, _) => Err("Vault is sealed".to_owned()),
                    (false, true) => Ok(own),
                    (false, false) => Ok(own + &above),
                },
            ))
        }));
        let mut bed = Self {
            zone: Zone::new(),
            signing: signing.waiting_for(Some(global.clone())),
            signer,
            global,
            root,
        };
        bed.configure(json!({}));
        bed
    }

    fn configure(&mut self, config: Value) {
        let provider = json!({"type": "Extension", "extension": {"name": "vault", "config": config}});
        let spec = json!({"selector": {"dataplane": {"matchLabels": {}}}, "provider": provider});
        self.zone.apply(vec![put(Kind::MeshIdentity, "id", spec, &[])]);
    }

    /// Runs one pass of the reconciler, with the clock `days` days ahead.
    fn run_pass(&mut self, days: i64) {
        self.zone.unsigned = self.signing.failures();
        self.zone.settle(Timestamp(1));
        let now = OffsetDateTime::now_utc() + Duration::days(days);
        let ops = self.signing.run_pass(&self.zone.world, self.zone.state.view(), now);
        self.zone.apply(ops);
        self.zone.unsigned = self.signing.failures();
        self.zone.settle(Timestamp(1));
    }

    /// Runs the reconciler until the signer has received one more request and the zone has processed the response.
    async fn ask(&mut self, days: i64) {
        let before = self.signer.requests.load(SeqCst);
        while self.signer.requests.load(SeqCst) == before {
            self.run_pass(days);
            let changed = tokio::time::timeout(patience::deadline(), self.signing.changed());
            changed.await.expect("the signer is asked");
        }
        self.run_pass(days);
    }

    /// Runs the reconciler until the global control plane has answered once.
    async fn ask_global(&mut self, days: i64) {
        self.run_pass(days);
        let changed = tokio::time::timeout(patience::deadline(), self.signing.changed());
        changed.await.expect("the global control plane is asked");
        self.run_pass(days);
    }

    /// The number of roots in the zone's MeshTrust.
    fn roots(&self) -> usize {
        let mesh = self.zone.world.mesh("default").unwrap();
        mesh.trusts
            .iter()
            .map(|trust| json!(trust.spec).to_string().matches("BEGIN CERTIFICATE").count())
            .sum()
    }

    /// Returns the fingerprint of the CA that currently issues certificates.
    fn ca(&self) -> Option<String> {
        let mesh = self.zone.world.mesh("default")?;
        match mesh.authority(&mesh.identities[0]) {
            CaState::Ready(ca) => Some(ca.fingerprint().to_string()),
            _ => None,
        }
    }

    fn status(&self) -> String {
        json!(self.zone.state.view().get(&key(Kind::MeshIdentity, "id")).unwrap().status).to_string()
    }

    fn warnings(&self, days: i64) -> usize {
        CertExpiryWarnings::default()
            .due_warnings(&self.zone.world, OffsetDateTime::now_utc() + Duration::days(days))
            .len()
    }
}

#[tokio::test]
async fn ca_is_renewed_at_half_of_its_life_and_kept_while_the_signer_fails() {
    let mut bed = Bed::new();
    bed.signer.is_sealed.store(true, SeqCst);
    bed.ask(0).await;
    assert!(
        bed.ca().is_none() && bed.status().contains("not signed yet: Vault is sealed"),
        "{}",
        bed.status()
    );
    assert!(bed.zone.problems[0].contains("is not used yet"));

    bed.signer.is_sealed.store(false, SeqCst);
    bed.ask(0).await;
    let first = bed.ca().unwrap();
    bed.run_pass(14);
    assert!(futures::poll!(Box::pin(bed.signing.changed())).is_pending(), "nothing is due");
    assert_eq!((bed.signer.requests.load(SeqCst), bed.warnings(16)), (2, 0));

    bed.signer.is_sealed.store(true, SeqCst);
    bed.ask(16).await;
    assert_eq!((bed.ca().as_ref(), bed.warnings(16)), (Some(&first), 1));
    assert!(bed.status().contains("no new one is signed: Vault is sealed"), "{}", bed.status());

    bed.signer.is_sealed.store(false, SeqCst);
    bed.ask(16).await;
    assert!(bed.ca().is_some_and(|second| second != first) && !bed.status().contains("sealed"));
}

#[tokio::test]
async fn changed_issuer_signs_a_new_ca_at_once() {
    let mut bed = Bed::new();
    bed.ask(0).await;
    let first = bed.ca().unwrap();
    bed.configure(json!({"pki": {"issuer": "next"}}));
    bed.ask(0).await;
    assert!(bed.ca().is_some_and(|second| second != first));
}

#[tokio::test]
async fn ca_without_its_root_waits_for_the_operators_mesh_trust() {
    let mut bed = Bed::new();
    bed.signer.hides_root.store(true, SeqCst);
    bed.ask(0).await;
    assert!(
        bed.status().contains("make a MeshTrust of trust domain default.west.mesh.local"),
        "{}",
        bed.status()
    );
    assert!(bed.zone.state.view().get(&key(Kind::Secret, "id-signed-ca")).is_none());
    let trust = json!({"trustDomain": "default.west.mesh.local", "caBundles": [{"type": "Pem", "pem": {"value": bed.root}}]});
    bed.zone.apply(vec![put(Kind::MeshTrust, "company", trust, &[])]);
    bed.run_pass(0);
    assert!(bed.ca().is_some() && bed.signer.requests.load(SeqCst) == 1);
}

#[tokio::test(start_paused = true)]
async fn ca_under_a_new_root_waits_until_other_zones_have_that_root() {
    for is_confirmed in [true, false] {
        let mut bed = Bed::new();
        bed.ask(0).await;
        let first = bed.ca();
        bed.signer.changes_root.store(true, SeqCst);
        bed.ask(16).await;
        bed.ask_global(16).await;
        assert_eq!((bed.ca(), bed.roots()), (first.clone(), 2));
        assert!(bed.status().contains("it has not reached east"), "{}", bed.status());

        if is_confirmed {
            bed.global.east_has_them.store(true, SeqCst);
            bed.ask_global(16).await;
        } else {
            // The old CA expires in three days.
            bed.run_pass(27);
        }
        assert!(bed.ca().is_some() && bed.ca() != first, "confirmed: {is_confirmed}");
        assert!(!bed.status().contains("has not reached"), "{}", bed.status());
    }
}

#[tokio::test]
async fn identity_whose_ca_was_never_signed_is_not_enforced() {
    let mut bed = Bed::new();
    bed.configure(json!({"meshTrustCreation": "Disabled"}));
    bed.signer.is_sealed.store(true, SeqCst);
    bed.ask(0).await;
    let mesh = bed.zone.world.mesh("default").unwrap();
    assert!(mesh.why_not_in_force(&mesh.identities[0]).is_some(), "{}", bed.status());
}
