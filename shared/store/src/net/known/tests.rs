use super::*;
use crate::disk::SimDisk;

fn id(n: u128) -> Uuid {
    Uuid::from_u128(n)
}

fn instance(folder: u128, start: u64, instance_id: u128) -> Instance {
    Instance {
        folder: id(folder),
        start,
        instance_id: id(instance_id),
    }
}

fn shown(instance: Instance, past: &[u128]) -> PresentedIdentity {
    let past = past.iter().map(|n| id(*n)).collect();
    PresentedIdentity { instance, past }
}

fn open(disk: &SimDisk) -> KnownPeers {
    disk.create_dir("/node".as_ref()).unwrap();
    let (folder, _) = DataFolder::open(Arc::new(disk.clone()), "/node".as_ref(), 1).unwrap();
    KnownPeers::open(Arc::new(disk.clone()), &folder, IfMissing::Create).unwrap()
}

#[tokio::test]
async fn member_is_bound_to_its_first_data_folder() {
    let disk = SimDisk::new(1);
    let known = open(&disk);
    let introduce = |known| Err(PeerCallRejection::Introduce { node: 2, known });
    assert_eq!(known.meet(2, shown(instance(20, 1, 1), &[])).await, introduce(None));
    known.meet(2, shown(instance(20, 1, 1), &[1])).await.unwrap();
    known.meet(2, shown(instance(20, 1, 1), &[1])).await.unwrap();
    let other = Err(PeerCallRejection::OtherFolder { node: 2 });
    assert_eq!(known.meet(2, shown(instance(21, 9, 5), &[1, 5])).await, other);
    // After the member restarts, its new instance id is first rejected with `PeerCallRejection::Introduce`.
    assert_eq!(known.meet(2, shown(instance(20, 3, 2), &[1])).await, introduce(Some(id(1))));
    known.meet(2, shown(instance(20, 3, 2), &[1, 2])).await.unwrap();
    let known = open(&disk.power_loss());
    assert_eq!(known.instance_of(2), Some(instance(20, 3, 2)));
    assert_eq!(known.meet(2, shown(instance(21, 9, 5), &[2, 5])).await, other);
    known.meet(2, shown(instance(20, 3, 2), &[1, 2])).await.unwrap();
}

/// A full disk is reported as a temporary problem, and not as a mistake of the caller.
#[tokio::test]
async fn full_disk_is_reported_as_a_transient_error() {
    let disk = SimDisk::new(1);
    let known = open(&disk);
    disk.refuse(Some(ErrorKind::StorageFull));
    let refusal = known.meet(2, shown(instance(20, 1, 1), &[1])).await.unwrap_err();
    assert!(
        refusal.is_transient() && matches!(refusal, PeerCallRejection::DiskRefuses { node: 1, .. }),
        "{refusal}"
    );
    disk.refuse(None);
    known.meet(2, shown(instance(20, 1, 1), &[1])).await.unwrap();
}

#[tokio::test]
async fn copied_data_folder_is_rejected_however_often_it_starts() {
    let known = open(&SimDisk::new(1));
    for instance_id in 1..=3 {
        known
            .meet(
                2,
                shown(
                    instance(20, 3 + instance_id as u64, instance_id),
                    &[instance_id.max(2) - 1, instance_id],
                ),
            )
            .await
            .unwrap();
    }
    // Simulate a member that runs on an old copy of its data folder. The copy was made while the process with instance id 2 was running.
    let copy = Err(PeerCallRejection::OlderCopy { node: 2 });
    for start in 1..20 {
        assert_eq!(
            known.meet(2, shown(instance(20, start, 77), &[1, 2, 77])).await,
            copy,
            "start {start}"
        );
    }
    // If two copies of the folder start, only the first is accepted.
    known.meet(2, shown(instance(20, 7, 8), &[3, 8])).await.unwrap();
    assert_eq!(known.meet(2, shown(instance(20, 7, 9), &[3, 9])).await, copy);
}

#[tokio::test]
async fn member_in_the_first_peers_file_format_is_checked_by_start_count() {
    let disk = SimDisk::new(1);
    drop(open(&disk));
    let text = format!(r#"{{"2":{{"folder":"{}","start":4,"boot":"{}"}}}}"#, id(20), id(2));
    disk.damage("/node/peers.json".as_ref(), |bytes| *bytes = text.into_bytes())
        .unwrap();
    let known = open(&disk);
    for (start, refusal) in [
        (3, PeerCallRejection::OlderCopy { node: 2 }),
        (4, PeerCallRejection::Doubled { node: 2 }),
    ] {
        assert_eq!(known.meet(2, shown(instance(20, start, 9), &[])).await, Err(refusal));
    }
    // The member is upgraded to a version that tracks instance ids. Its list of ids is still empty.
    let introduce = PeerCallRejection::Introduce {
        node: 2,
        known: Some(id(2)),
    };
    assert_eq!(known.meet(2, shown(instance(20, 5, 3), &[])).await, Err(introduce));
    known.meet(2, shown(instance(20, 5, 3), &[2, 3])).await.unwrap();
    // After the upgrade, the member is recognised by its instance ids. A higher start count is no longer enough.
    for copy in [shown(instance(20, 6, 4), &[]), shown(instance(20, 6, 4), &[2, 4])] {
        assert_eq!(known.meet(2, copy).await, Err(PeerCallRejection::OlderCopy { node: 2 }));
    }
}

#[tokio::test]
async fn first_peers_file_format_is_read_and_partial_entries_are_rejected() {
    let disk = SimDisk::new(1);
    drop(open(&disk));
    let text = format!(r#"{{"2":{{"folder":"{}","start":3,"boot":"{}"}}}}"#, id(20), id(1));
    let path = std::path::Path::new("/node/peers.json");
    disk.damage(path, |bytes| *bytes = text.into_bytes()).unwrap();
    assert_eq!(open(&disk).instance_of(2), Some(instance(20, 3, 1)));
    let half = format!(r#"{{"2":{{"start":3,"boot":"{}"}}}}"#, id(1));
    disk.damage(path, |bytes| *bytes = half.into_bytes()).unwrap();
    let (folder, _) = DataFolder::open(Arc::new(disk.clone()), "/node".as_ref(), 1).unwrap();
    let open_with = |missing| KnownPeers::open(Arc::new(disk.clone()), &folder, missing);
    let error = open_with(IfMissing::Create).unwrap_err();
    assert!(matches!(error, StoreOpenError::Folder(folder::Error::Damaged { .. })), "{error}");
    disk.remove(path).unwrap();
    let error = open_with(IfMissing::Fail).unwrap_err();
    assert!(matches!(error, StoreOpenError::PeersLost { .. }), "{error}");
    assert!(open_with(IfMissing::Ignore).is_ok());
    assert!(!disk.files("/node".as_ref()).unwrap().contains_key("peers.json"));
}

/// Simulates two nodes: one may crash at any step, and the other may be unreachable at any time. A node that runs on its original data
/// folder must never be rejected, and its list of instance ids must stay short. A node that runs on a copy of the folder must be rejected,
/// once the peer has recorded a newer process on the original folder.
#[tokio::test]
async fn crash_looping_node_is_never_mistaken_for_a_copy() {
    let mut rng = 7_u64;
    let mut draw = |n: u64| {
        rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (rng >> 33) % n
    };
    let (a, b) = (SimDisk::new(1), SimDisk::new(2));
    let b = open(&b);
    let (mut disk, mut copy) = (a, None);
    let mut noted_since_copy = 0;
    for start in 1..400_u64 {
        let instance_id = u128::from(start) + 1000;
        let known = open(&disk);
        // The process stops at one of four points: before any call, after its first call, after storing the instance id, or after its
        // second call.
        let away = draw(3) == 0;
        let reach = if away { 0 } else { draw(4) };
        let show = |known: &KnownPeers| PresentedIdentity {
            instance: instance(20, start, instance_id),
            past: known.possible(2),
        };
        if reach >= 1 {
            match b.meet(1, show(&known)).await {
                Err(PeerCallRejection::Introduce { node: 1, known: told }) => {
                    if reach >= 2 {
                        known.introduce(2, told, id(instance_id)).await.unwrap();
                    }
                    if reach >= 3 {
                        b.meet(1, show(&known)).await.unwrap();
                        noted_since_copy += 1;
                    }
                }
                other => panic!("start {start}: {other:?}"),
            }
        }
        assert!(known.possible(2).len() <= MAX_POSSIBLE);
        drop(known);
        disk = disk.power_loss();
        if start == 200 {
            let files = disk.files("/node".as_ref()).unwrap();
            (copy, noted_since_copy) = (Some(files["peers.json"].clone()), 0);
        }
    }
    assert!(noted_since_copy > 0);
    let copied = SimDisk::new(3);
    drop(open(&copied));
    copied.damage("/node/peers.json".as_ref(), |bytes| *bytes = copy.unwrap()).unwrap();
    let copied = open(&copied);
    for start in [201, 300, 399, 400, 900] {
        let found = PresentedIdentity {
            instance: instance(20, start, 9999),
            past: copied.possible(2),
        };
        assert_eq!(b.meet(1, found).await, Err(PeerCallRejection::OlderCopy { node: 1 }));
    }
}

#[test]
fn confirmed_instance_id_is_kept_across_many_crashed_starts() {
    let mut ours = Vec::new();
    for instance_id in 1..100 {
        ours = possible(&ours, (instance_id > 1).then_some(id(1)), id(instance_id));
        assert!(ours.len() <= MAX_POSSIBLE && ours.last() == Some(&id(instance_id)) && ours[0] == id(1));
    }
    assert_eq!(possible(&ours, Some(id(99)), id(100)), [id(99), id(100)]);
    assert_eq!(possible(&[], Some(id(5)), id(6)), [id(5), id(6)], "the first time it is kept");
}
