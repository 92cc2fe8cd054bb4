//! A zone's connection to the global. All streams run over one HTTP/2 connection, and the zone reconnects whenever one of them ends.
//!
//! The client sends the zone's own resources, and writes the global's changes to the zone's store. Losing the connection changes nothing in the zone.
//! There is at most one session at a time, and the next one begins only after the last has finished storing.
//!
//! All streams of a session go to one node of the global, and stay there while the session is healthy. The session fails if that node dies,
//! rejects a stream, has no quorum, drains, or no longer answers health checks. The client then tries the next address at once
//! ([`rotation`]).
//!
//! Source: Kuma, `pkg/kds/mux/client.go`. The protocol itself is in [`crate::sender`] and [`crate::receiver`].

use std::{
    fmt,
    path::PathBuf,
    sync::{Arc, OnceLock, atomic::AtomicU64},
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tracing::{info, warn};
use ursa_model::{Timestamp, ZoneName};
use ursa_questions::question::DiagnosticQueryHandler;
use ursa_runtime::{
    PropagationLog, RedactedValue,
    address::ServerKind,
    lease::{Deadline, within},
    outbound::TcpConnector,
    progress::TransferProgress,
    text,
    tls::{self, TlsFailureCause},
};
use ursa_state::GlobalRevision;

use crate::{
    deletions::DeletionRegistry,
    digest::StoredResourceDigests,
    distribution::KdsSnapshotBuilder,
    mapping::KdsPeerClass,
    metrics::SyncMetrics,
    peer::{INSTANCE_HEADER, KdsPeerFeatures, LocalNodeInfo, SESSION_HEADER},
    ports::{ChangesetSink, ResourceSource},
    scope::KdsReceiverRole,
};

mod admin;
mod events;
mod quotas;
mod recovery;
mod rotation;
mod session;
mod zone_acks;

pub use events::EventUploader;
pub use quotas::GlobalQuotaClient;
pub use recovery::{RecoveryKitHandler, RecoveryKitUploader};
use rotation::Rotation;
pub use zone_acks::{ZoneAckError, ZoneAcks};

/// Minimum interval between HTTP/2 PINGs. A Kuma global answers more frequent PINGs with GOAWAY `too_many_pings`.
const MIN_KEEPALIVE: Duration = Duration::from_secs(20);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(15);
/// While the global cannot be reached, the zone logs a warning this often.
const WARN_AGAIN: Duration = Duration::from_secs(60);
/// Timeout for connecting, including the TLS handshake. It allows for three round trips around the globe, and one lost packet.
const CONNECT: Duration = Duration::from_secs(3);
/// A connection to the global counts as healthy once it has synced for this long. If it ends earlier, it counts as a failed attempt for
/// that address of the global.
const HEALTHY: Duration = Duration::from_secs(5);
/// The HTTP/2 flow-control windows. They are large enough that the initial sync does not wait for window updates on a link with high
/// latency.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;

/// Where the zone's token comes from.
#[derive(Clone, Debug, Default)]
pub enum ZoneTokenSource {
    /// The zone sends no token. Only an unmodified Kuma global accepts that.
    #[default]
    None,
    Text(RedactedValue<String>),
    /// A file with the token. It is read again for each connection, so that it can be replaced.
    File(PathBuf),
}

/// Configuration of the client.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    pub zone: ZoneName,
    /// A unique id of this process, which changes with every start.
    pub instance_id: String,
    pub version: String,
    /// One address for each node of the global: `grpcs://host:port` or `host:port` (TLS), or `grpc://host:port` (plaintext). The zone's name decides
    /// which one is tried first; the others follow in turn.
    pub addresses: Vec<String>,
    /// PEM of the CAs that the global's certificate is checked with; required for `grpcs`.
    pub ca_pem: Option<String>,
    pub token: ZoneTokenSource,
    /// The zone's configuration for display, as JSON with secrets masked. It must contain at least `{"store":{"type":".."}}`.
    pub display_config: String,
    /// PING interval, at least 20 s.
    pub keepalive: Duration,
    /// Whether to compress sent messages, as Kuma's zones do. Compression adds latency, but saves traffic between regions.
    pub compress: bool,
}

/// The parts of the zone control plane that the client uses.
#[derive(Clone)]
pub struct KdsClientDependencies {
    pub source: ResourceSource,
    pub sink: Arc<dyn ChangesetSink>,
    pub stages: PropagationLog,
    pub metrics: SyncMetrics,
}

/// An invalid configuration.
#[derive(Debug, thiserror::Error)]
pub enum KdsClientConfigError {
    #[error("no address of a global control plane is given")]
    NoAddress,
    #[error("{0:?} is not an address of a global control plane: use host:port, grpcs://host:port or grpc://host:port")]
    Address(String),
    #[error("{0:?} needs the CA of the global's certificate")]
    NoCa(String),
    #[error("TLS towards {address}")]
    Tls { address: String, source: tonic::transport::Error },
    #[error("the CA for {address}")]
    Ca { address: String, source: tls::Error },
}

/// State of the connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KdsClientStatus {
    /// The address of the global. It is set only while the zone is connected and syncing.
    pub connected: Option<String>,
    /// When the zone last connected or disconnected.
    pub since: Timestamp,
    /// Why the last connection ended or could not be made.
    pub last_error: Option<String>,
    /// The newest revision of the global whose changes are all stored in this zone.
    pub global: Option<GlobalRevision>,
    /// Whether the global supports Ursa's protocol extensions.
    pub progress: bool,
    /// How this zone's clock differed from the global's at the last health check. `None` if the difference was at most 10 s.
    pub clock: Option<ursa_runtime::clock::ClockSkew>,
}

/// A zone's KDS client. [`Self::run`] keeps it connected to the global and syncs in both directions.
pub struct KdsClient {
    config: ClientConfig,
    parts: KdsClientDependencies,
    endpoints: Vec<(String, Endpoint)>,
    status: watch::Sender<KdsClientStatus>,
    /// Keeps the resources that this zone sends to the global, in encoded form. It is reused across connections.
    distributor: Mutex<KdsSnapshotBuilder>,
    /// Digests of the resources that this zone has stored from the global. They are reused across connections.
    tally: Mutex<StoredResourceDigests>,
    /// The time at which the current connection will have synced for long enough (`HEALTHY`) to count as healthy. It is `None` until the
    /// connection has received resources.
    flowing: Mutex<Option<Deadline>>,
    deletions: DeletionRegistry,
    live: zone_acks::Sessions,
    /// The handler for the global's requests about this zone's proxies.
    respondent: OnceLock<Arc<dyn DiagnosticQueryHandler>>,
    recovery: OnceLock<Arc<dyn RecoveryKitHandler>>,
    /// Counts this client's connections. The number is sent to the global, so that the global can recognise a delayed request from an older
    /// connection.
    sessions: AtomicU64,
}

impl fmt::Debug for KdsClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KdsClient").field("config", &self.config).finish_non_exhaustive()
    }
}

impl KdsClient {
    /// Checks the configuration. Does not connect yet.
    ///
    /// # Errors
    /// [`KdsClientConfigError`]
    pub fn new(
        config: ClientConfig,
        parts: KdsClientDependencies,
    ) -> Result<(Self, watch::Receiver<KdsClientStatus>), KdsClientConfigError> {
        if config.addresses.is_empty() {
            return Err(KdsClientConfigError::NoAddress);
        }
        let endpoints = config
            .addresses
            .iter()
            .map(|a| Ok((a.clone(), endpoint(&config, a)?)))
            .collect::<Result<_, KdsClientConfigError>>()?;
        let status = KdsClientStatus {
            global: parts.source.peek().durable.global(),
            since: Timestamp::now(),
            ..KdsClientStatus::default()
        };
        let (status, watch) = watch::channel(status);
        let distributor = Mutex::new(KdsSnapshotBuilder::new(KdsPeerClass::ToGlobal { zone: config.zone.clone() }));
        Ok((
            Self {
                config,
                parts,
                endpoints,
                status,
                distributor,
                tally: Mutex::new(StoredResourceDigests::new(KdsReceiverRole::Zone)),
                flowing: Mutex::new(None),
                deletions: DeletionRegistry::default(),
                live: zone_acks::Sessions::default(),
                respondent: OnceLock::new(),
                recovery: OnceLock::new(),
                sessions: AtomicU64::new(0),
            },
            watch,
        ))
    }

    /// Sets the handler for the global's requests about this zone's proxies. Only the first call has an effect.
    pub fn answer_questions(&self, respondent: Arc<dyn DiagnosticQueryHandler>) {
        let _is_first = self.respondent.set(respondent).is_ok();
    }

    /// Sets the part of the zone that takes its recovery kit, and returns a handle that saves the kit. Only the first call sets it.
    pub fn recover_with(&self, recovery: Arc<dyn RecoveryKitHandler>) -> RecoveryKitUploader {
        let _is_first = self.recovery.set(recovery).is_ok();
        RecoveryKitUploader(self.live.subscribe())
    }

    /// Returns the pending deletions: resources that were missing from the global's initial sync (metric `kds_held_removals`). They are
    /// listed under the peer name [`crate::deletions::GLOBAL`].
    pub fn deletions(&self) -> DeletionRegistry {
        self.deletions.clone()
    }

    /// Returns a handle that checks whether other zones have stored this zone's changes. Valid while this client runs.
    pub fn zone_acks(&self) -> ZoneAcks {
        self.live.zone_acks()
    }

    /// Returns a handle that requests quota from the rate limits that zones share. It is valid while this client runs.
    pub fn quotas(&self) -> GlobalQuotaClient {
        GlobalQuotaClient(self.live.subscribe())
    }

    /// Returns a handle that sends this zone's events to the global. Valid while this client runs.
    pub fn events(&self) -> EventUploader {
        EventUploader(self.live.subscribe())
    }

    /// Keeps the zone connected until cancelled.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // Create the metric now, so that an alert can fire even if the zone never connects.
            drop(
                self.parts
                    .metrics
                    .active
                    .get_or_create(&SyncMetrics::zone(self.config.zone.as_str())),
            );
            let mut rotation = Rotation::new(self.endpoints.len(), self.config.zone.as_str());
            let mut next_warning = Deadline::after(WARN_AGAIN);
            while let Some((address, endpoint)) = self.endpoints.get(rotation.current()) {
                *self.flowing.lock() = None;
                let why = self.session(address, endpoint, &cancel).await;
                if cancel.is_cancelled() {
                    return;
                }
                self.parts.metrics.reconnects.inc();
                let healthy = self.flowing.lock().is_some_and(|since| since.has_passed());
                let mut wait = rotation.ended(healthy);
                if rotation.failures() == 1 || next_warning.has_passed() {
                    next_warning = Deadline::after(WARN_AGAIN);
                    warn!(zone = %self.config.zone, address, error = why, "the connection to the global ended, reconnecting");
                } else {
                    tracing::debug!(zone = %self.config.zone, address, error = why, "still no connection to the global");
                }
                self.status.send_modify(|status| {
                    if status.connected.take().is_some() {
                        status.since = Timestamp::now();
                    }
                    status.last_error = Some(why);
                });
                if !wait.wait(&cancel).await {
                    return;
                }
            }
        })
    }

    /// Runs one connection until any of its streams ends. Returns the reason.
    async fn session(&self, address: &str, endpoint: &Endpoint, cancel: &CancellationToken) -> String {
        let progress = TransferProgress::default();
        let connected = tokio::select! {
            biased;
            () = cancel.cancelled() => return String::new(),
            connected = within(CONNECT, self.connect(address, endpoint, progress.clone())) => connected,
        };
        match connected {
            Ok(Ok((channel, token))) => session::run(self, address, channel, progress, token, cancel).await,
            Ok(Err(why)) => why,
            Err(late) => format!("connecting: {late}"),
        }
    }

    async fn connect(&self, address: &str, endpoint: &Endpoint, progress: TransferProgress) -> Result<(Channel, Option<String>), String> {
        let token = match &self.config.token {
            ZoneTokenSource::None => None,
            ZoneTokenSource::Text(text) => Some(text.expose().trim().to_owned()),
            ZoneTokenSource::File(path) => {
                let bytes = tokio::fs::read(path).await.map_err(|err| err.to_string());
                let text = bytes.and_then(|bytes| text::decode(&bytes).map_err(|err| err.to_string()));
                let token = text.and_then(|text| text::jwt(&text).map_err(|err| err.to_string()));
                Some(token.map_err(|why| format!("zone token {} (`global.token_file`): {why}", path.display()))?)
            }
        };
        let connecting = endpoint.connect_with_connector(TcpConnector::from_environment().metered(progress));
        let channel = connecting.await.map_err(|err| match tls::cause(&err) {
            TlsFailureCause::Protocol => ServerKind::ZoneSync.wrong_address_message(address),
            TlsFailureCause::Certificate => format!(
                "{}; `global.ca_file` names the CA, and `global.addresses` the name or address",
                tls::reason(&err)
            ),
            TlsFailureCause::Other => tls::reason(&err),
        })?;
        Ok((channel, token))
    }

    fn identity(&self) -> LocalNodeInfo {
        LocalNodeInfo {
            zone: self.config.zone.to_string(),
            instance: self.config.instance_id.clone(),
            version: self.config.version.clone(),
            config: self.config.display_config.clone(),
        }
    }

    /// Sets the client's status to connected. Call it when data arrives from the global. Only the first call for a connection has an
    /// effect.
    fn flows(&self, address: &str, progress: bool) {
        let mut flowing = self.flowing.lock();
        if flowing.is_none() {
            *flowing = Some(Deadline::after(HEALTHY));
            drop(flowing);
            info!(zone = %self.config.zone, address, progress, "connected to the global");
            self.status.send_modify(|status| {
                status.connected = Some(address.to_owned());
                status.since = Timestamp::now();
                status.last_error = None;
                status.progress = progress;
            });
        }
    }
}

fn endpoint(config: &ClientConfig, address: &str) -> Result<Endpoint, KdsClientConfigError> {
    let wrong = || KdsClientConfigError::Address(address.to_owned());
    let (tls, rest) = match address.split_once("://") {
        Some(("grpcs", rest)) => (true, rest),
        Some(("grpc", rest)) => (false, rest),
        None => (true, address),
        _ => return Err(wrong()),
    };
    let uri: http::Uri = format!("{}://{}", if tls { "https" } else { "http" }, rest.trim_end_matches('/'))
        .parse()
        .map_err(|_| wrong())?;
    if uri.host().is_none_or(str::is_empty) || uri.port_u16().is_none() || uri.path() != "/" || uri.query().is_some() {
        return Err(wrong());
    }
    let mut endpoint = Endpoint::from(uri)
        .connect_timeout(CONNECT)
        .http2_keep_alive_interval(config.keepalive.max(MIN_KEEPALIVE))
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    let agent = format!("kds/{} (linux; ursa)", config.version);
    endpoint = endpoint.user_agent(agent).map_err(|source| KdsClientConfigError::Tls {
        address: address.to_owned(),
        source,
    })?;
    if tls {
        let ca = config
            .ca_pem
            .as_ref()
            .ok_or_else(|| KdsClientConfigError::NoCa(address.to_owned()))?;
        let verifier = tls::server_verifier(ca.as_bytes()).map_err(|source| KdsClientConfigError::Ca {
            address: address.to_owned(),
            source,
        })?;
        endpoint = endpoint
            .tls_config_with_verifier(ClientTlsConfig::new(), verifier)
            .map_err(|source| KdsClientConfigError::Tls {
                address: address.to_owned(),
                source,
            })?;
    }
    Ok(endpoint)
}

/// Adds to `out` the gRPC metadata that every call to the global carries: Kuma's headers (`pkg/kds/mux/client.go`) and Ursa's.
fn metadata(config: &ClientConfig, session: u64, token: Option<&str>, out: &mut tonic::metadata::MetadataMap) {
    let mut add = |key: &'static str, value: &str| {
        if let Ok(mut value) = tonic::metadata::MetadataValue::try_from(value) {
            value.set_sensitive(key == "authorization");
            out.append(key, value);
        }
    };
    add("client-id", config.zone.as_str());
    for feature in KdsPeerFeatures::OURS_IN_METADATA.names() {
        add("features", feature);
    }
    add("version", &config.version);
    add("kds-version", "v3");
    add("zone-version", "v3");
    add(INSTANCE_HEADER, &config.instance_id);
    add(SESSION_HEADER, &session.to_string());
    if let Some(token) = token {
        add("authorization", &format!("Bearer {token}"));
    }
}
