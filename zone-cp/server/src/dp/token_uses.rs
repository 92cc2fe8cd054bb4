//! Knows which token each connected proxy uses, and wakes the streams when a token may have been revoked.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use ursa_api::tokens::TokenInfo;
use ursa_backend::keys;
use ursa_diagnosis::check::tokens::describe;
use ursa_questions::survey::ProxySample;
use ursa_state::StoreView;
use ursa_zone_world::proxy::ProxyId;

/// The tokens of the connected proxies. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ProxyTokenUsage {
    by_proxy: Arc<Mutex<BTreeMap<ProxyId, Use>>>,
    revocations: Arc<watch::Sender<()>>,
}

#[derive(Debug)]
struct Use {
    stream: u64,
    /// The end of the signature of the token that the proxy has shown last.
    shown: Option<[u8; 16]>,
    /// The newest token that the proxy has shown.
    newest: TokenInfo,
}

pub(super) fn without_scheme(token: &str) -> &str {
    token.strip_prefix("Bearer ").unwrap_or(token).trim()
}

fn ending(token: &str) -> Option<[u8; 16]> {
    token.as_bytes().last_chunk().copied()
}

impl ProxyTokenUsage {
    /// Records the verified token with which a proxy has opened its stream.
    pub(super) fn opened(&self, proxy: &ProxyId, stream: u64, token: Option<&str>) {
        if let Some(newest) = token.map(without_scheme).and_then(describe) {
            let shown = token.and_then(ending);
            self.by_proxy.lock().insert(proxy.clone(), Use { stream, shown, newest });
        }
    }

    /// Records a verified token of a connected proxy. A sidecar shows a renewed token long before its Envoy opens another stream.
    pub(super) fn shown(&self, proxy: &ProxyId, token: &str) {
        let mut by_proxy = self.by_proxy.lock();
        let Some(known) = by_proxy.get_mut(proxy).filter(|known| known.shown != ending(token)) else {
            return;
        };
        known.shown = ending(token);
        if let Some(newer) = describe(without_scheme(token)).filter(|newer| newer.issued_at >= known.newest.issued_at) {
            known.newest = newer;
        }
    }

    pub(super) fn closed(&self, proxy: &ProxyId, stream: u64) {
        let mut by_proxy = self.by_proxy.lock();
        if by_proxy.get(proxy).is_some_and(|known| known.stream == stream) {
            by_proxy.remove(proxy);
        }
    }

    /// Returns each token in use once, with its proxies.
    pub fn list(&self) -> Vec<TokenInfo> {
        let by_proxy = self.by_proxy.lock();
        let mut by_token = BTreeMap::<_, (&TokenInfo, Vec<&str>)>::new();
        for (proxy, Use { newest, .. }) in by_proxy.iter() {
            by_token
                .entry((&newest.id, newest.expires_at))
                .or_insert((newest, Vec::new()))
                .1
                .push(&proxy.name);
        }
        let with_users = |(token, names): (&TokenInfo, Vec<&str>)| TokenInfo {
            used_by: ProxySample::of(names),
            ..token.clone()
        };
        by_token.into_values().map(with_users).collect()
    }

    /// Returns a receiver that wakes whenever a token may have been revoked.
    pub(super) fn revocations(&self) -> watch::Receiver<()> {
        self.revocations.subscribe()
    }

    /// Wakes the streams after each change of a signing key or of a list of revoked tokens, until cancelled.
    pub async fn follow(self, mut views: watch::Receiver<StoreView>, cancel: CancellationToken) {
        let mut seen = views.borrow_and_update().revision();
        while let Some(Ok(())) = cancel.run_until_cancelled(views.changed()).await {
            let view = views.borrow_and_update().clone();
            if keys::changed_since(&view, std::mem::replace(&mut seen, view.revision())) {
                self.revocations.send_replace(());
            }
        }
    }
}
