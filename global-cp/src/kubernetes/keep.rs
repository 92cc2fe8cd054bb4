//! `kubernetes keep`: a reconcile loop that runs in a sidecar container of each Pod.
//! - It renews the node's certificate, and adds the load balancer's address once there is one.
//! - It promotes a node that has joined to a voter.
//! - On the leader, it maintains the Secrets for administrators and zones, and removes members whose Pods are permanently gone.
//!
//! Every step is idempotent, and a failed one is retried in the next pass.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use hyper::Method;
use serde_json::json;
use time::OffsetDateTime;
use tokio::{
    io::AsyncWriteExt,
    net::{UnixListener, UnixStream},
};
use tracing::{info, warn};
use ursa_client::AdminChangeRequest;
use ursa_pki::token::{ZoneClaims, visible_fault};
use ursa_runtime::{Backoff, CancellationToken, TaskGroup, config, heartbeat, lease::Deadline, tasks::TaskExitPolicy, tls::read_pem};

use super::{
    KubeKeepArgs,
    api::{Kubernetes, Texts, is_refused, text},
    certificate,
    group::Group,
    identity::socket,
    leave, plan,
    status::Status,
};
use ursa_plane::commands::admin;

use crate::config::Config;

/// Interval at which the node's status is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// After a reconcile pass that left nothing to do, this many status polls pass before Kubernetes is queried again.
const QUIET: u32 = 15;
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));
const GRACE: Duration = Duration::from_secs(5);

/// Key of a token in its Secret.
pub(super) const TOKEN: &str = "token";
const CA: &str = "ca.crt";
const ADDRESS: &str = "address";
/// Lifetime of a zone's token. The token is replaced when less than [`RENEWED_BEFORE`] is left. A zone reads its Secret when it starts.
const ZONE_TOKEN_LIFE: &str = "87600h";
const RENEWED_BEFORE: time::Duration = time::Duration::days(365);

struct Reconciler {
    args: KubeKeepArgs,
    ordinal: u64,
    kubernetes: Kubernetes,
    config: Config,
}

pub(super) async fn run(args: &KubeKeepArgs) -> Result<()> {
    let place = args.place.clone();
    let keeper = Arc::new(Reconciler {
        ordinal: place.ordinal().context("this Pod does not belong to the StatefulSet")?,
        kubernetes: Kubernetes::connect(&place)?,
        config: config::load(Some(&place.config()), json!({}))?,
        args: args.clone(),
    });
    let socket = socket(&place.run_dir);
    // Remove the old socket file, which remains after a container restart.
    let _ = std::fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).with_context(|| format!("cannot listen on {}", socket.display()))?;
    let tasks = TaskGroup::new();
    let leaving = keeper.clone();
    tasks.spawn("leave", TaskExitPolicy::Shutdown, |cancel| async move {
        leaving.serve(listener, cancel).await
    });
    tasks.spawn(
        "keep",
        TaskExitPolicy::Shutdown,
        |cancel| async move { keeper.look_after(cancel).await },
    );
    tasks.run(GRACE).await.exit()
}

impl Reconciler {
    async fn look_after(&self, cancel: CancellationToken) {
        let mut ticker = heartbeat::every(POLL_INTERVAL, &cancel);
        let (mut before, mut quiet, mut told) = (None, 0, String::new());
        while ticker.tick().await {
            let Ok(status) = Status::of_this_node(self.config.diagnostics.address.port()).await else {
                continue;
            };
            let now = (status.leads(), status.needs_vote(), status.recovered);
            if before == Some(now) && quiet > 0 {
                quiet -= 1;
                continue;
            }
            before = Some(now);
            let why = match self.reconcile(status).await {
                Ok(true) => {
                    quiet = QUIET;
                    String::new()
                }
                Ok(false) => String::new(),
                Err(error) => format!("{error:#}"),
            };
            if why != told && !why.is_empty() {
                warn!(why, "reconciling the node failed: trying again");
            }
            told = why;
        }
    }

    /// Runs one reconcile pass. Returns `true` if nothing is left to do.
    async fn reconcile(&self, status: Status) -> Result<bool> {
        let place = &self.args.place;
        let mut group = Group::load(&self.kubernetes, place).await?;
        let outside = self.kubernetes.outside(&place.zone_sync_service()).await?;
        let mut names = place.names(self.ordinal);
        names.extend(self.args.also_named.iter().chain(&outside).cloned());
        names.extend(self.kubernetes.outside(&place.set()).await?);
        if certificate::keep(place, status.node_id, names, &group.ca, OffsetDateTime::now_utc())? {
            info!("the node has a new certificate");
        }
        if !status.recovered {
            return Ok(false);
        }
        let mut done = group.note(&self.kubernetes, place, self.ordinal).await?;
        if status.needs_vote() {
            self.admin()?.change(&AdminChangeRequest::PromoteNode(status.node_id, None)).await?;
            info!(node = status.node_id, "the node is a voter");
        }
        if status.leads() {
            done &= self.keep_secrets(&outside).await?;
            done &= self.remove_left_behind(status).await?;
        }
        Ok(done)
    }

    /// Creates a client for the REST API's Service, which reaches any ready node. The client uses this node's settings.
    fn admin(&self) -> Result<admin::AdminApiClient> {
        let access = admin::AdminConnectionArgs {
            config: Some(self.args.place.config()),
            address: Some(self.args.place.api()),
            ..admin::AdminConnectionArgs::default()
        };
        access.open::<Config>()
    }

    async fn keep_secrets(&self, outside: &[String]) -> Result<bool> {
        let place = &self.args.place;
        let ca = read_pem(&self.config.node_settings().ca_file())?;
        let token = std::fs::read_to_string(self.config.data_dir.join("admin-user-token")).context("the administrator's token")?;
        let texts = [(TOKEN, token.trim().to_owned()), (CA, ca.clone())];
        let mut done = self.keep_secret(&place.admin_secret(), &texts).await?;
        let port = self.args.zone_sync_port;
        let given = outside.first().map(|host| match host.contains(':') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        });
        let Some(address) = self.args.zone_sync.clone().or(given) else {
            // The address that zones connect to is not known yet. The zones' Secrets are created later, when the address is known.
            return Ok(done && self.args.zones.is_empty());
        };
        for zone in &self.args.zones {
            let name = place.join_secret(zone);
            let before = self.kubernetes.secret(&name).await?;
            let kept = before.and_then(|secret| text(&secret, TOKEN)).filter(|token| serves(token));
            let token = match kept {
                Some(token) => token,
                None => {
                    let body = json!({"zone": zone, "scope": ["cp"], "validFor": ZONE_TOKEN_LIFE});
                    info!(zone, secret = name, "creating the zone's join Secret");
                    let answer = self.admin()?.call(Method::POST, "/tokens/zone", Some(&body)).await?;
                    answer.as_str().context("the control plane has given no token")?.to_owned()
                }
            };
            let texts = [(ADDRESS, address.clone()), (CA, ca.clone()), (TOKEN, token)];
            done &= self.keep_secret(&name, &texts).await?;
        }
        Ok(done)
    }

    /// Writes a Secret unless it already has these values. Returns `false` if the caller must retry.
    async fn keep_secret(&self, name: &str, texts: &[(&str, String)]) -> Result<bool> {
        let before = self.kubernetes.secret(name).await?;
        let has = |(key, wanted): &(&str, String)| before.as_ref().and_then(|secret| text(secret, key)).as_ref() == Some(wanted);
        if texts.iter().all(has) {
            return Ok(true);
        }
        let texts: Texts = texts.iter().map(|(key, text)| ((*key).to_owned(), text.clone())).collect();
        self.kubernetes.store(name, before, texts).await
    }

    async fn remove_left_behind(&self, status: Status) -> Result<bool> {
        let place = &self.args.place;
        let replicas = self.kubernetes.replicas(&place.set()).await?;
        let members = status.members();
        for id in plan::left_behind(place, replicas, &members) {
            warn!(node = id, "the Pod of this node is permanently gone: removing it from the group");
            self.admin()?.change(&AdminChangeRequest::RemoveNode(id)).await?;
        }
        // Keep checking while a member is unreachable: it may need to be removed soon.
        Ok(members.iter().all(|member| member.healthy))
    }

    /// Serves `leave` requests one at a time, because there is only one caller.
    async fn serve(&self, listener: UnixListener, cancel: CancellationToken) {
        loop {
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                caller = listener.accept() => match caller {
                    Ok((caller, _)) => self.answer(caller).await,
                    Err(error) => warn!(%error, "cannot accept a leave request"),
                },
            }
        }
    }

    async fn answer(&self, mut caller: UnixStream) {
        let (end, mut backoff) = (Deadline::after(leave::TIME_LIMIT), Backoff::new(RETRY.0, RETRY.1));
        let answer = loop {
            match self.leave().await {
                Ok(answer) => break answer.to_owned(),
                Err(error) if end.has_passed() || is_refused(&error) => break format!("the node stays a member: {error:#}"),
                Err(_) => backoff.wait(&CancellationToken::new()).await,
            };
        };
        info!(answer, "the node is shutting down");
        // The caller waits only for the connection to close, so a failed write does no harm.
        let _ = caller.write_all(answer.as_bytes()).await;
    }

    /// Removes this Pod's node from the Raft group if the StatefulSet has been scaled down and no longer includes this Pod.
    async fn leave(&self) -> Result<&'static str> {
        let place = &self.args.place;
        if !plan::leaves(self.ordinal, self.kubernetes.replicas(&place.set()).await?) {
            return Ok("the node stays a member");
        }
        self.admin()?.change(&AdminChangeRequest::RemoveNode(self.config.node.id)).await?;
        Ok("the node has left the group")
    }
}

/// Whether a zone's token is still valid after `RENEWED_BEFORE` has passed, and so needs no renewal yet.
fn serves(token: &str) -> bool {
    visible_fault::<ZoneClaims>(token, OffsetDateTime::now_utc() + RENEWED_BEFORE).is_none()
}
