//! Tests of the stored configuration with real files.
use std::os::unix::fs::PermissionsExt;

use prost::Message;
use tempfile::TempDir;
use ursa_runtime::tls::ServerTls;
use ursa_test_kit::wait;

use super::record::{DeltaResource, DeltaResponse, LISTENER, SECRET, SentResponse};
use super::*;

/// A store in a temporary folder, whose writer runs.
pub(crate) struct StoreFixture {
    pub(crate) store: ConfigStore,
    dir: TempDir,
    tasks: TaskGroup,
}

/// Encodes a response with one resource.
pub(crate) fn response(type_url: &str, name: &str, version: &str, body: &[u8]) -> DeltaResponse {
    DeltaResponse {
        type_url: type_url.into(),
        nonce: version.into(),
        resources: vec![DeltaResource {
            name: name.into(),
            version: version.into(),
            body: Bytes::copy_from_slice(body),
        }],
        removed: Vec::new(),
    }
}

fn sent(response: &DeltaResponse) -> Record {
    Record::Sent(SentResponse {
        number: 1,
        message: response.encode_to_vec().into(),
    })
}

fn open(dir: &Path, identity: &str, store_config: bool) -> ConfigStore {
    ConfigStore::open(&dir.join("state"), store_config, identity.to_owned(), &SupervisorMetrics::default())
}

impl StoreFixture {
    pub(crate) fn new() -> Self {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), TaskGroup::new());
        let store = open(dir.path(), "web-1", true);
        store.begin(&store.first_content(StoredBootstrap::default()), &tasks, CancellationToken::new());
        store.append(Record::Complete(true));
        Self { store, dir, tasks }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("state").join(FILE)
    }

    /// Stores a version of the listener, and returns when its acknowledgement may pass.
    async fn acknowledge(&self, version: &str, body: &[u8]) {
        self.store.append_durably(sent(&response(LISTENER, "in", version, body))).await;
        self.store.append(Record::Accepted(1));
    }

    /// Returns the versions of a type that the next start would run, or `None` if it cannot start.
    pub(crate) fn next_start(&self, type_url: &str) -> Option<Vec<String>> {
        let mut resources = open(self.dir.path(), "web-1", true).take_previous()?.content.resources;
        Some(
            resources
                .remove(type_url)
                .into_iter()
                .flatten()
                .map(|(_, one)| one.version)
                .collect(),
        )
    }

    async fn wait_for(&self, version: Option<&str>) {
        let wanted = version.map(|version| vec![version.to_owned()]);
        wait::for_state("the file", async || self.next_start(LISTENER), |found| *found == wanted).await;
    }

    async fn stop(&self) {
        self.tasks.shutdown(ursa_test_kit::patience::deadline()).await;
    }
}

#[tokio::test]
async fn stored_config_is_private_and_serves_only_its_own_proxy() {
    let fixture = StoreFixture::new();
    fixture.acknowledge("1", b"").await;
    assert_eq!(fixture.next_start(LISTENER).unwrap(), ["1"]);
    assert_eq!(fixture.path().metadata().unwrap().permissions().mode() & 0o777, 0o600);
    fixture.stop().await;
    assert!(!open(fixture.dir.path(), "web-2", true).can_start());
    assert!(!open(fixture.dir.path(), "web-1", false).can_start() && !fixture.path().exists());
}

#[tokio::test]
async fn stored_config_is_unusable_after_any_damage_but_not_after_a_torn_write() {
    let fixture = StoreFixture::new();
    for version in ["1", "2"] {
        fixture.acknowledge(version, b"rules").await;
    }
    fixture.stop().await;
    let intact = std::fs::read(fixture.path()).unwrap();
    for at in 0..intact.len() {
        let mut flipped = intact.clone();
        flipped[at] ^= 1;
        for damaged in [&flipped[..], &intact[..at]] {
            std::fs::write(fixture.path(), damaged).unwrap();
            assert_eq!(fixture.next_start(LISTENER), None, "byte {at} of {}", damaged.len());
        }
    }
    for tail in [&[0; 64][..], &[0, 0, 1], &[0, 0, 0, 2, 1, 2, 3, 4, 5, 6]] {
        std::fs::write(fixture.path(), [&intact, tail].concat()).unwrap();
        assert_eq!(fixture.next_start(LISTENER).unwrap(), ["2"]);
    }
}

#[tokio::test]
async fn stored_config_is_absent_during_a_refusal_and_complete_afterwards() {
    let fixture = StoreFixture::new();
    fixture.acknowledge("1", b"").await;
    fixture.store.note_refused();
    fixture.acknowledge("2", b"").await;
    assert!(!fixture.path().exists());
    fixture.store.note_admitted();
    fixture.wait_for(Some("2")).await;
}

#[tokio::test]
async fn stored_config_is_never_older_than_an_acknowledgement_when_writes_fail() {
    let fixture = StoreFixture::new();
    fixture.acknowledge("1", b"").await;
    // Another process has replaced the file, and a folder is in the way of a new one.
    let (old, aside) = (std::fs::read(fixture.path()).unwrap(), fixture.path().with_extension("tmp"));
    std::fs::create_dir(&aside).unwrap();
    ursa_runtime::fs::write_atomic(&fixture.path(), &old, 0o600).unwrap();
    fixture.acknowledge("2", b"").await;
    assert!(!fixture.path().exists());
    std::fs::remove_dir(aside).unwrap();
    fixture.wait_for(Some("2")).await;
}

#[tokio::test]
async fn stored_config_is_compacted() {
    let (fixture, body) = (StoreFixture::new(), vec![7; 100_000]);
    for version in 1..=20 {
        fixture.acknowledge(&version.to_string(), &body).await;
    }
    fixture.stop().await;
    assert!(fixture.path().metadata().unwrap().len() < 1_400_000);
    assert_eq!(fixture.next_start(LISTENER).unwrap(), ["20"]);
}

#[tokio::test]
async fn stored_config_forgets_a_replaced_secret() {
    let fixture = StoreFixture::new();
    fixture.acknowledge("1", b"old key").await;
    fixture.acknowledge("2", b"new key").await;
    fixture.store.drop_old_secrets();
    fixture.stop().await;
    let file = String::from_utf8_lossy(&std::fs::read(fixture.path()).unwrap()).into_owned();
    assert!(file.contains("new key") && !file.contains("old key"));
}

#[test]
fn stored_config_needs_readiness_its_address_and_a_valid_workload_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let tls = ServerTls::load_or_create(dir.path(), &["localhost".to_owned()]).unwrap();
    let (now, expired) = (SystemTime::now(), SystemTime::from(tls.not_after()));
    let mut content = StoredContent::default();
    assert!(content.obstacle(now).unwrap().contains("never become ready"));
    content.apply(Record::Complete(true)).unwrap();
    for (name, blocks) in [("certificate-of-a-gateway", false), ("kri_mid_default___identity_", true)] {
        let secret = response(SECRET, name, "1", tls.server_chain_pem().as_bytes());
        content.apply(sent(&secret)).unwrap();
        content.accept_unanswered().unwrap();
        assert_eq!((content.obstacle(now), content.obstacle(expired).is_some()), (None, blocks));
    }
    for (address, blocks) in [("127.0.0.1", false), ("192.0.2.1", true)] {
        content.bootstrap.local_address = address.into();
        assert_eq!(content.obstacle(now).is_some(), blocks);
    }
}

#[tokio::test]
async fn stored_config_is_stale_while_it_can_be_neither_written_nor_removed() {
    let fixture = StoreFixture::new();
    fixture.acknowledge("1", b"").await;
    assert!(!fixture.store.is_stale());
    // Permissions do not stop root, but not even root can replace, unlink or empty a folder as a file.
    std::fs::remove_file(fixture.path()).unwrap();
    std::fs::create_dir_all(fixture.path().join("content")).unwrap();
    fixture.acknowledge("2", b"").await;
    assert!(fixture.store.is_stale());
    std::fs::remove_dir_all(fixture.path()).unwrap();
    fixture.wait_for(Some("2")).await;
    wait::for_state("the flag", async || fixture.store.is_stale(), |is_stale| !is_stale).await;
}
