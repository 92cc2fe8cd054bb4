//! The taps that run at this proxy ([`ursa_traffic::tap`]). Envoy logs its calls only while there is one.
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::watch;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::Deadline;
use ursa_runtime::{CancellationToken, heartbeat};
use ursa_traffic::call_log::{self, SAMPLING_KEY};
use ursa_traffic::tap::{self, LEASE_SECONDS, MAX_CALLS, TapRequest, TappedCall};

use crate::admin::EnvoyAdminClient;

/// Maximum number of taps at one proxy.
const MAX_TAPS: usize = 64;
/// Number of waiting calls of one tap at which they are reduced to a sample.
const MAX_WAITING: usize = 8 * MAX_CALLS;

struct Tap {
    request: TapRequest,
    lease: Deadline,
    /// The start of the tap, in milliseconds since 1970. Envoy may still have buffered earlier calls, for another tap.
    since_ms: u128,
    /// The calls since the zone's last request.
    calls: Vec<TappedCall>,
}

/// The running taps. Clones share them.
#[derive(Clone, Default)]
pub struct ActiveTaps(Arc<Inner>);

#[derive(Default)]
struct Inner {
    taps: Mutex<BTreeMap<u64, Tap>>,
    /// The Envoy that may be logging its calls.
    logging: watch::Sender<Option<EnvoyAdminClient>>,
    /// Whether Envoy has confirmed that it logs. Its lock orders the changes of Envoy's switch.
    is_on: tokio::sync::Mutex<bool>,
}

impl ActiveTaps {
    /// Gives a line of Envoy's log to the taps that want it.
    pub(super) fn take(&self, line: &str) {
        for Tap {
            request, calls, since_ms, ..
        } in self.0.taps.lock().values_mut()
        {
            if call_log::destinations(line).any(|name| request.wants_destination(name)) {
                // Envoy rounds both times down.
                let is_new = |call: &TappedCall| u128::from(call.start_ms) + u128::from(call.duration_ms) + 1 >= *since_ms;
                calls.extend(call_log::parse(line).filter(|call| request.wants(call) && is_new(call)));
            }
            if calls.len() >= MAX_WAITING {
                tap::sample(calls, 2 * MAX_CALLS, &mut rand::rng());
            }
        }
    }

    /// Starts or renews the tap in the zone's `query`, and returns its calls as JSON.
    pub(crate) async fn answer(&self, admin: &EnvoyAdminClient, query: &str) -> (StatusCode, Bytes) {
        let Ok(request) = serde_json::from_slice::<TapRequest>(&Vec::from_iter(percent_encoding::percent_decode_str(query))) else {
            return (StatusCode::BAD_REQUEST, "the request for a tap is not understood".into());
        };
        let (mut is_on, limit) = (self.0.is_on.lock().await, request.limit);
        let Some(mut calls) = self.renew(request) else {
            return (StatusCode::TOO_MANY_REQUESTS, format!("it has {MAX_TAPS} taps already").into());
        };
        if !*is_on {
            self.0.logging.send_replace(Some(admin.clone()));
            if let Err(error) = admin.set_runtime(SAMPLING_KEY, 100).await {
                return (StatusCode::BAD_GATEWAY, ErrorChain(&error).to_string().into());
            }
            *is_on = true;
        }
        tap::sample(&mut calls, limit, &mut rand::rng());
        (StatusCode::OK, serde_json::to_vec(&calls).unwrap_or_default().into())
    }

    /// Takes the calls of a tap, and renews its lease. Returns `None` if there is no room for a new tap.
    fn renew(&self, request: TapRequest) -> Option<Vec<TappedCall>> {
        let mut taps = self.0.taps.lock();
        if taps.len() >= MAX_TAPS && !taps.contains_key(&request.id) {
            return None;
        }
        let lease = Deadline::after(Duration::from_secs(LEASE_SECONDS));
        let since_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let tap = taps.entry(request.id).or_insert(Tap {
            request,
            lease,
            since_ms,
            calls: Vec::new(),
        });
        tap.lease = lease;
        Some(std::mem::take(&mut tap.calls))
    }

    /// Ends the taps whose leases have expired, and turns Envoy's log off after the last one. Runs until `cancel` fires.
    pub(crate) async fn expire(self, cancel: CancellationToken) {
        let mut logging = self.0.logging.subscribe();
        let mut next = async || logging.wait_for(Option::is_some).await.ok()?.clone();
        while let Some(Some(admin)) = cancel.run_until_cancelled(next()).await {
            if !heartbeat::every(Duration::from_secs(1), &cancel).tick().await {
                return;
            }
            let mut is_on = self.0.is_on.lock().await;
            self.0.taps.lock().retain(|_, tap| !tap.lease.has_passed());
            if self.0.taps.lock().is_empty() {
                *is_on = false;
                if admin.set_runtime(SAMPLING_KEY, 0).await.is_ok() {
                    self.0.logging.send_replace(None);
                }
            }
        }
    }
}
