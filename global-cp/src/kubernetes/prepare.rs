//! `kubernetes prepare`: determines which Raft node this Pod runs, and writes the files that the node needs to start. The command is
//! idempotent, because it reads its earlier decisions from the volume and from the Raft group's member list.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};
use ursa_client::AdminChangeRequest;
use ursa_plane::commands::admin::{AdminApiClient, AdminConnectionArgs};
use ursa_runtime::{
    Backoff, CancellationToken, config, document,
    fs::{PRIVATE, write_atomic},
};

use super::{
    KubePrepareArgs,
    api::{Kubernetes, text},
    certificate,
    group::Group,
    identity::PodIdentity,
    keep::TOKEN,
    keys,
    plan::{self, Member, Start, StoredNode},
    status::Status,
};
use crate::config::Config;

/// Minimum and maximum pause before the group is queried again.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));
/// Lifetime of the token with which a new node joins the Raft group. It can be short: the container image is already pulled, so the node
/// starts soon.
const TOKEN_LIFE: &str = "1h";
const ADMIN_TOKEN: &str = "admin-token";
const JOIN_TOKEN: &str = "join-token";

/// The node of this Pod.
struct Node {
    id: u64,
    /// The addresses of all members, including this node.
    members: BTreeMap<u64, String>,
    /// The node's join token.
    token: Option<String>,
}

pub(super) async fn run(args: &KubePrepareArgs) -> Result<()> {
    // Handle SIGTERM explicitly, because PID 1 in a container ignores signals for which it has no handler.
    let mut stop = signal(SignalKind::terminate())?;
    tokio::select! {
        biased;
        _ = stop.recv() => anyhow::bail!("told to stop before the node was prepared"),
        done = prepare(args) => done,
    }
}

async fn prepare(args: &KubePrepareArgs) -> Result<()> {
    let place = &args.place;
    let (set, pod) = (place.set(), &place.pod);
    let ordinal = place
        .ordinal()
        .with_context(|| format!("Pod {pod} does not belong to StatefulSet {set}"))?;
    check_volume(&place.volume)?;
    // Wrong settings are reported here, before anything is changed.
    let checked = config::load::<Config>(Some(&args.settings), json!({}))?;
    let settings = fs::read_to_string(&args.settings).with_context(|| format!("cannot read {}", args.settings.display()))?;
    let settings = document::from_yaml(&settings).map_err(|why| anyhow::anyhow!("{}: {why}", args.settings.display()))?;
    let kubernetes = Kubernetes::connect(place)?;
    let (mut backoff, mut told) = (Backoff::new(RETRY.0, RETRY.1), String::new());
    let (group, node) = loop {
        let group = Group::load(&kubernetes, place).await?;
        write_atomic(&place.file(certificate::CA), group.ca.cert_pem.as_bytes(), ursa_runtime::fs::PUBLIC)?;
        let why = match find(place, ordinal, &group, &kubernetes, (&args.settings, &checked)).await {
            Ok(Some(node)) => break (group, node),
            Ok(None) => "there is no group yet".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        if why != told {
            warn!(why, "this node cannot join the group yet: waiting");
            told = why;
        }
        backoff.wait(&CancellationToken::new()).await;
    };
    let mut names = place.names(ordinal);
    names.extend(args.also_named.iter().cloned());
    for service in [place.set(), place.zone_sync_service()] {
        names.extend(kubernetes.outside(&service).await?);
    }
    certificate::keep(place, node.id, names, &group.ca, OffsetDateTime::now_utc())?;
    if let Some(token) = &node.token {
        write_atomic(&place.file(JOIN_TOKEN), token.as_bytes(), PRIVATE)?;
    }
    let mut settings = configuration(place, &node, settings);
    if let Some(source) = args.key_source {
        keys::provide(&kubernetes, place, (source, &checked.encryption), &mut settings).await?;
        keys::ensure_backup_key(&kubernetes, place).await?;
    }
    write_atomic(&place.config(), settings.to_string().as_bytes(), PRIVATE)?;
    info!(node = node.id, joins = node.token.is_some(), "the node can start");
    Ok(())
}

/// Fails at once if the volume is not writable, so that Kubernetes shows the error. Retrying would not help.
fn check_volume(volume: &Path) -> Result<()> {
    let file = volume.join(".written");
    let written = fs::write(&file, "").and_then(|()| fs::remove_file(&file));
    written.with_context(|| {
        format!(
            "this node cannot write its volume {}. If the volume belongs to root whatever fsGroup says: helm upgrade --reuse-values --set storage.initOwner=true",
            volume.display()
        )
    })
}

/// Finds out which node this Pod runs. Returns `None` if the node must join the Raft group, but the group does not respond yet.
async fn find(
    place: &PodIdentity,
    ordinal: u64,
    group: &Group,
    kubernetes: &Kubernetes,
    settings: (&Path, &Config),
) -> Result<Option<Node>> {
    let data_dir = place.data_dir();
    let folder = ursa_store::node_in(&data_dir).with_context(|| format!("the data folder {}", data_dir.display()))?;
    let folder = folder.map(|(id, formed)| StoredNode { id, formed });
    let admin = admin(place, kubernetes, settings).await?;
    // An unreachable group is not an error yet. All nodes may have been stopped, so each must be able to start without the others.
    let (members, silence) = match &admin {
        Some(admin) => match Status::of_group(admin).await {
            Ok(status) => (Some(status.members()), None),
            Err(error) => (None, Some(error)),
        },
        None => (None, None),
    };
    let start = plan::start(place, ordinal, &group.founding, folder, members.as_deref());
    info!(?start, ?folder, ?members, "chose the node's start mode");
    Ok(match (start, admin) {
        (Start::Founder { id } | Start::Resume { id }, _) => Some(Node {
            id,
            members: known(place, (ordinal, id), group.founding.founders, members.as_deref(), &[]),
            token: None,
        }),
        (Start::Join { lost }, Some(admin)) => {
            let (id, token) = join(&admin, &place.node_address(ordinal), &lost).await?;
            put_aside(place)?;
            Some(Node {
                id,
                members: known(place, (ordinal, id), group.founding.founders, members.as_deref(), &lost),
                token: Some(token),
            })
        }
        (Start::Join { .. } | Start::Wait, _) => match silence {
            Some(error) => return Err(error),
            None => None,
        },
    })
}

/// Creates a client for the control plane's REST API. Returns `None` if the administrator's token does not exist yet, which means that the
/// Raft group has not been bootstrapped.
async fn admin(place: &PodIdentity, kubernetes: &Kubernetes, (settings, checked): (&Path, &Config)) -> Result<Option<AdminApiClient>> {
    let secret = kubernetes.secret(&place.admin_secret()).await?;
    let Some(token) = secret.and_then(|secret| text(&secret, TOKEN)) else {
        return Ok(None);
    };
    let token_file = place.file(ADMIN_TOKEN);
    write_atomic(&token_file, token.as_bytes(), PRIVATE)?;
    let access = AdminConnectionArgs {
        config: Some(settings.to_owned()),
        address: Some(place.api()),
        ca_file: Some(checked.tls.ca_file.clone().unwrap_or_else(|| place.file(certificate::CA))),
        token_file: Some(token_file),
    };
    access.open::<Config>().map(Some)
}

/// Removes the `lost` members from the Raft group, and registers a new node at `address`. Returns the new node's id and join token.
async fn join(admin: &AdminApiClient, address: &str, lost: &[u64]) -> Result<(u64, String)> {
    for id in lost {
        warn!(
            node = id,
            "the volume of this node is lost: it is removed, and a new node takes its place"
        );
        admin.change(&AdminChangeRequest::RemoveNode(*id)).await?;
    }
    let node = AdminChangeRequest::AddNode(None, address.to_owned(), TOKEN_LIFE.to_owned());
    let answer = admin.change(&node).await?;
    let token = answer.get("token").and_then(Value::as_str);
    let id = answer.get("id").and_then(Value::as_u64);
    id.zip(token.map(str::to_owned)).context("the group has given no token")
}

/// Moves the data folder of this Pod's previous Raft node to `former-node`. Any older data there is replaced.
fn put_aside(place: &PodIdentity) -> Result<()> {
    let (now, former) = (place.data_dir(), place.former_dir());
    if !now.exists() {
        return Ok(());
    }
    if former.exists() {
        fs::remove_dir_all(&former).with_context(|| format!("cannot remove {}", former.display()))?;
    }
    warn!(folder = %former.display(), "kept the data folder of a former member");
    fs::rename(&now, &former).with_context(|| format!("cannot move {}", now.display()))
}

/// Returns the addresses of the Raft group's members. If the group is unreachable, returns the addresses of the Pods that bootstrapped the
/// group. That is enough, because a node with data uses the member addresses stored in its data folder.
fn known(place: &PodIdentity, (ordinal, id): (u64, u64), founders: u64, members: Option<&[Member]>, lost: &[u64]) -> BTreeMap<u64, String> {
    let mut known: BTreeMap<u64, String> = match members {
        Some(members) => {
            let stays = members.iter().filter(|member| !lost.contains(&member.id));
            stays.map(|member| (member.id, member.address.clone())).collect()
        }
        None => (0..founders).map(|ordinal| (ordinal + 1, place.node_address(ordinal))).collect(),
    };
    let address = place.node_address(ordinal);
    known.retain(|_, at| *at != address);
    known.insert(id, address);
    known
}

/// Adds this node's own settings to the shared settings.
fn configuration(place: &PodIdentity, node: &Node, mut settings: Value) -> Value {
    if !settings.is_object() {
        settings = json!({});
    }
    let members = node.members.iter().map(|(id, address)| json!({"id": id, "address": address}));
    settings["data_dir"] = json!(place.data_dir());
    settings["node"] = json!({"id": node.id});
    settings["login"]["admin_token_file"] = json!(place.file("admin-user-token"));
    if !settings["cluster"].is_object() {
        settings["cluster"] = json!({});
    }
    let cluster = &mut settings["cluster"];
    cluster["members"] = members.collect();
    cluster["ready_with_vote_only"] = json!(true);
    for (key, file) in [
        ("cert_file", certificate::CERTIFICATE),
        ("key_file", certificate::KEY),
        ("ca_file", certificate::CA),
    ] {
        cluster[key] = json!(place.file(file));
    }
    if node.token.is_some() {
        cluster["first_start"] = json!("join");
        cluster["join_token_file"] = json!(place.file(JOIN_TOKEN));
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::{super::identity::pod, *};

    fn addresses(of: &[(u64, u64)]) -> BTreeMap<u64, String> {
        of.iter().map(|(id, ordinal)| (*id, pod(0).node_address(*ordinal))).collect()
    }

    #[test]
    fn member_list_has_each_pod_once() {
        assert_eq!(known(&pod(1), (1, 2), 3, None, &[]), addresses(&[(1, 0), (2, 1), (3, 2)]));
        assert_eq!(known(&pod(1), (1, 4), 3, None, &[]), addresses(&[(1, 0), (4, 1), (3, 2)]));
        let members: Vec<Member> = addresses(&[(1, 0), (2, 1), (3, 2)])
            .into_iter()
            .map(|(id, address)| Member {
                id,
                address,
                healthy: true,
            })
            .collect();
        assert_eq!(
            known(&pod(1), (1, 4), 3, Some(&members), &[2]),
            addresses(&[(1, 0), (3, 2), (4, 1)])
        );
        assert_eq!(
            known(&pod(3), (3, 4), 3, Some(&members), &[]),
            addresses(&[(1, 0), (2, 1), (3, 2), (4, 3)])
        );
    }

    #[test]
    fn node_config_merges_common_and_per_pod_settings() {
        let dir = tempfile::tempdir().unwrap();
        let place = PodIdentity {
            run_dir: dir.path().to_owned(),
            ..pod(3)
        };
        for file in [certificate::CERTIFICATE, certificate::KEY, certificate::CA] {
            fs::write(place.file(file), "").unwrap();
        }
        let mut node = Node {
            id: 4,
            members: addresses(&[(1, 0), (4, 3)]),
            token: Some("4.x".to_owned()),
        };
        let settings = json!({"api": {"address": "0.0.0.0:1234"}, "cluster": {"heartbeat": "75ms"}});
        for (token, settings) in [(Some("4.x"), settings), (None, Value::Null)] {
            node.token = token.map(str::to_owned);
            fs::write(place.config(), configuration(&place, &node, settings).to_string()).unwrap();
            let config = config::load_with_env::<Config>(Some(&place.config()), [], json!({}))
                .unwrap()
                .validate()
                .unwrap();
            assert_eq!(config.login.admin_token_file, Some(dir.path().join("admin-user-token")));
            let cluster = config.cluster.unwrap();
            assert_eq!((config.node.id, cluster.members.len(), cluster.ready_with_vote_only), (4, 2, true));
            assert_eq!(cluster.join_token_file.is_some(), token.is_some());
            assert_eq!(config.api.address.port(), if token.is_some() { 1234 } else { 5682 });
        }
    }

    #[test]
    fn unwritable_volume_error_suggests_the_chart_value() {
        let dir = tempfile::tempdir().unwrap();
        check_volume(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let why = format!("{:#}", check_volume(&dir.path().join("missing")).unwrap_err());
        assert!(why.contains("storage.initOwner=true") && why.contains("No such file"), "{why}");
    }

    #[test]
    fn only_the_latest_former_data_folder_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let place = PodIdentity {
            volume: dir.path().to_owned(),
            ..pod(3)
        };
        put_aside(&place).unwrap();
        for text in ["one", "two"] {
            fs::create_dir(place.data_dir()).unwrap();
            fs::write(place.data_dir().join("file"), text).unwrap();
            put_aside(&place).unwrap();
            assert_eq!(fs::read_to_string(place.former_dir().join("file")).unwrap(), text);
            assert!(!place.data_dir().exists());
        }
    }
}
