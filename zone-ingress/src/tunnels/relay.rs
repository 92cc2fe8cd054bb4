//! The relay's end of the tunnels. It keeps the tunnels that other zones open, and sends each incoming call through a tunnel to the call's
//! target zone.
use std::collections::HashMap;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;
use h2::client::SendRequest;
use http::{Method, Request, Response, Uri};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::sync::watch;
use tracing::info;
use ursa_runtime::CancellationToken;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{Deadline, within};

use super::backlog::TUNNEL_WINDOW;
use super::control::{Control, LastHeard, MAX_SILENCE, Message};
use super::metrics::Counted;
use super::resets::{self, Socket};
use super::siblings::{self, Offer};
use super::stream::{MAX_STREAMS, splice};
use super::{Context, Error, HANDSHAKE_TIMEOUT, LOCAL_TIMEOUT, QUEUE, Refusal};

/// Maximum number of tunnels of one hidden zone. Each of its ingresses opens two.
pub(super) const MAX_TUNNELS: usize = 32;
/// A tunnel is replaced after this many calls. HTTP/2 has stream ids for twice as many (RFC 9113, section 5.1.1).
const MAX_CALLS: u32 = 1 << 29;
/// How long a tunnel stays available for calls after its replacement has opened. Another ingress of this relay may have started to look for
/// a tunnel before the replacement was open, and can then still use the old tunnel.
const LINGER: Duration = Duration::from_secs(2);

/// An open tunnel of a hidden zone.
struct Tunnel {
    requests: SendRequest<Bytes>,
    heard: LastHeard,
    /// The number of calls that currently use this tunnel.
    streams: watch::Sender<u32>,
    /// Whether the tunnel will close soon. A closing tunnel gets a new call only if no other tunnel is available.
    is_closing: AtomicBool,
    /// Cancelled when this ingress drains, or the tunnel has carried [`MAX_CALLS`].
    needs_replacement: CancellationToken,
}

/// A reservation for one call in a tunnel. Dropping it releases the reservation.
struct Slot(Arc<Tunnel>);

impl Slot {
    fn offer(&self) -> Offer {
        match self.0.is_closing.load(Ordering::Relaxed) {
            true => Offer::Closing,
            false => Offer::Open,
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.streams.send_modify(|streams| *streams -= 1);
    }
}

/// A guard that keeps a tunnel in the relay's list of usable tunnels. Dropping the guard removes the tunnel from the list.
struct Registration<'a> {
    relay: &'a Relay,
    zone: &'a str,
    tunnel: Arc<Tunnel>,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut all = self.relay.tunnels.lock();
        let Some(tunnels) = all.get_mut(self.zone) else { return };
        tunnels.retain(|tunnel| !Arc::ptr_eq(tunnel, &self.tunnel));
        if tunnels.is_empty() {
            all.remove(self.zone);
        }
    }
}

/// The tunnels that hidden zones have opened to this ingress.
pub(super) struct Relay {
    pub(super) context: Arc<Context>,
    tunnels: Mutex<HashMap<String, Vec<Arc<Tunnel>>>>,
}

impl Relay {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            tunnels: Mutex::default(),
        }
    }

    /// Runs the relay's end of a tunnel that `zone` has opened, until the tunnel fails or is replaced.
    pub(super) async fn hold(&self, zone: &str, socket: Box<dyn Socket>) -> Result<(), Error> {
        if self.context.stopping.is_cancelled() {
            return Err(Error::Refused(Refusal::Stopping));
        }
        let mut window = self.context.backlog.window();
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(window.now())
            .initial_connection_window_size(TUNNEL_WINDOW);
        builder.max_send_buffer_size(QUEUE as usize).enable_push(false);
        // Callers that abort downloads cause stream errors, and must not end the tunnel.
        builder.max_local_error_reset_streams(None);
        let (requests, mut connection) = within(HANDSHAKE_TIMEOUT, builder.handshake(socket)).await??;
        let mut session = Box::pin(self.session(zone, requests));
        loop {
            tokio::select! {
                biased;
                ended = &mut session => break ended?,
                // If the HTTP/2 connection ends before the `session` future, drop the connection and await `session`. It then fails with
                // the error that explains why the tunnel ended.
                ended = &mut connection => {
                    drop(connection);
                    return session.await.and(ended.map_err(Error::Http2));
                }
                size = window.changed() => window.applied(connection.set_initial_window_size(size)),
            }
        }
        drop(session);
        // Wait for the HTTP/2 connection to finish, so that the last bytes of its streams are sent.
        Ok(within(MAX_SILENCE, connection).await??)
    }

    /// Opens the tunnel's control stream, and makes the tunnel available for calls until the tunnel ends.
    async fn session(&self, zone: &str, mut requests: SendRequest<Bytes>) -> Result<(), Error> {
        let (response, sender) = requests.send_request(request(Method::POST, "https://hidden/control"), false)?;
        // Register the tunnel only after this response has arrived. Only a peer that Envoy has authenticated can send the response.
        let receiver = within(HANDSHAKE_TIMEOUT, response).await??.into_body();
        let tunnel = Arc::new(Tunnel {
            requests,
            heard: LastHeard::new(),
            streams: watch::Sender::new(0),
            is_closing: AtomicBool::new(false),
            needs_replacement: self.context.stopping.child_token(),
        });
        let control = Control::new(sender, receiver, tunnel.heard.clone());
        let registration = self.register(zone, tunnel)?;
        let _counted = Counted::new(&self.context.metrics.tunnels);
        info!(zone, "a hidden zone has opened a tunnel");
        let ended = self.supervise(control, registration).await;
        match &ended {
            Ok(()) => info!(zone, "a tunnel is handed over"),
            Err(error) => info!(zone, error = %ErrorChain(error), "a tunnel has ended"),
        }
        ended
    }

    fn register<'a>(&'a self, zone: &'a str, tunnel: Arc<Tunnel>) -> Result<Registration<'a>, Error> {
        let mut all = self.tunnels.lock();
        let tunnels = all.entry(zone.to_owned()).or_default();
        if tunnels.len() >= MAX_TUNNELS {
            return Err(Error::Refused(Refusal::TooManyTunnels));
        }
        tunnels.push(tunnel.clone());
        Ok(Registration { relay: self, zone, tunnel })
    }

    /// Handles the messages on the tunnel's control stream. Returns `Ok` when the tunnel has been replaced and its last call has ended.
    async fn supervise(&self, mut control: Control, registration: Registration<'_>) -> Result<(), Error> {
        let tunnel = registration.tunnel.clone();
        // The first message tells the hidden zone that calls can use the tunnel.
        control.send(Message::Heartbeat)?;
        let (replaced, mut is_replaced) = watch::channel(false);
        let mut retired = pin!(async {
            if is_replaced.wait_for(|is_replaced| *is_replaced).await.is_err() {
                return pending().await;
            }
            Deadline::after(LINGER).passed().await;
            drop(registration);
            let _ = tunnel.streams.subscribe().wait_for(|streams| *streams == 0).await;
        });
        let mut is_announced = false;
        loop {
            tokio::select! {
                biased;
                () = tunnel.needs_replacement.cancelled(), if !is_announced => {
                    is_announced = true;
                    control.send(Message::Stopping)?;
                }
                () = &mut retired => return Ok(()),
                message = control.next() => match message? {
                    Message::Heartbeat => {}
                    Message::Stopping => tunnel.is_closing.store(true, Ordering::Relaxed),
                    Message::Replaced => {
                        tunnel.is_closing.store(true, Ordering::Relaxed);
                        replaced.send_replace(true);
                    }
                },
            }
        }
    }

    /// Reserves a slot in the zone's best tunnel at this ingress. It prefers tunnels that are not closing, and then the tunnel with the
    /// fewest calls.
    fn reserve(&self, zone: &str) -> Result<Slot, Refusal> {
        let all = self.tunnels.lock();
        let tunnels = all.get(zone).ok_or(Refusal::NoTunnel)?.iter();
        let best = tunnels
            .filter(|tunnel| *tunnel.streams.borrow() < MAX_STREAMS)
            .min_by_key(|tunnel| (tunnel.is_closing.load(Ordering::Relaxed), *tunnel.streams.borrow()));
        let tunnel = best.ok_or(Refusal::TooManyStreams)?;
        tunnel.streams.send_modify(|streams| *streams += 1);
        Ok(Slot(tunnel.clone()))
    }

    /// Passes a connection with this SNI to a hidden zone that serves it.
    pub(super) async fn call(&self, sni: &str, mut socket: Box<dyn Socket>) -> Result<(), Error> {
        if let Some(zone) = siblings::asked_zone(sni) {
            // A call that another ingress of this relay forwarded here is never forwarded again, so it cannot loop.
            let Ok(slot) = self.reserve(zone) else { return Ok(()) };
            siblings::answer(&mut socket, slot.offer()).await?;
            return self.carry(slot, socket).await;
        }
        let mut newest = self.context.settings.clone();
        // Wait briefly for the settings, because Envoy gets its configuration slightly before this program gets them.
        let _ = within(LOCAL_TIMEOUT, newest.wait_for(Option::is_some)).await;
        let settings = newest.borrow().clone().unwrap_or_default();
        let mut zones = settings.zones_of(sni);
        zones.shuffle(&mut rand::rng());
        let mut refusal = Refusal::UnknownName;
        for zone in zones {
            let own = self.reserve(zone);
            let sibling = match own.as_ref().map(Slot::offer) {
                Ok(Offer::Open) => None,
                _ => siblings::ask(&settings.siblings, zone).await,
            };
            // Check this ingress's own tunnels again, because one may have opened while it waited for the relay's other ingresses to
            // respond.
            match (own.or_else(|_| self.reserve(zone)), sibling) {
                (Ok(slot), None | Some((Offer::Closing, _))) => return self.carry(slot, socket).await,
                (own, Some((_, sibling))) => {
                    drop(own);
                    return Ok(resets::copy(socket, sibling).await?);
                }
                (Err(why), None) => refusal = why,
            }
        }
        Err(Error::Refused(refusal))
    }

    /// Copies a call's bytes through a tunnel.
    async fn carry(&self, slot: Slot, socket: Box<dyn Socket>) -> Result<(), Error> {
        let tunnel = &slot.0;
        let (response, sender) = tunnel.requests.clone().send_request(request(Method::CONNECT, "ingress:0"), false)?;
        if u32::from(sender.stream_id()) / 2 >= MAX_CALLS {
            tunnel.needs_replacement.cancel();
        }
        splice(&self.context, &tunnel.heard, socket, sender, response.map_ok(Response::into_body)).await
    }
}

fn request(method: Method, uri: &'static str) -> Request<()> {
    let mut request = Request::new(());
    (*request.method_mut(), *request.uri_mut()) = (method, Uri::from_static(uri));
    request
}
