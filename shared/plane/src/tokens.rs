//! Watches the expiry of tokens, for the health check and the metrics.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, gauge::ConstGauge},
    registry::Unit,
};
use time::OffsetDateTime;
use ursa_api::tokens::{TokenInfo, TokenKind};
use ursa_diagnosis::check::tokens::is_expiring;

use crate::ControlPlane;

/// A function that returns the tokens which a zone and its proxies use.
type InUse = Box<dyn Fn() -> Vec<TokenInfo> + Send + Sync>;

/// The tokens whose expiry would stop somebody. Clones share the source of the tokens in use.
#[derive(Clone)]
pub(crate) struct WatchedTokens {
    pub(crate) plane: ControlPlane,
    pub(crate) in_use: Arc<OnceLock<InUse>>,
}

impl WatchedTokens {
    pub(crate) fn in_use(&self) -> Vec<TokenInfo> {
        self.in_use.get().map(|in_use| in_use()).unwrap_or_default()
    }

    pub(crate) fn of_users(&self) -> Vec<TokenInfo> {
        ursa_rest::watched_user_tokens(&self.plane.source().peek())
    }
}

impl fmt::Debug for WatchedTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WatchedTokens")
    }
}

impl Collector for WatchedTokens {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (tokens, now) = (
            [self.of_users(), self.in_use()].concat(),
            OffsetDateTime::now_utc().unix_timestamp(),
        );
        let of_kind = |kind: TokenKind| tokens.iter().filter(move |token| token.kind == kind);
        let kinds = [TokenKind::User, TokenKind::Zone, TokenKind::Dataplane];
        let help = "Tokens that have expired and are still in use, or that are in the last fifth of their life and expire within 30 days";
        let mut family = encoder.encode_descriptor("tokens_expiring", help, None, MetricType::Gauge)?;
        for kind in kinds {
            let count = of_kind(kind).filter(|token| is_expiring(token, now)).count();
            ConstGauge::new(count as u64).encode(family.encode_family(&[("kind", kind.to_string())])?)?;
        }
        let help = "When the first token of a kind expires";
        let mut family = encoder.encode_descriptor("token_expiration_timestamp", help, Some(&Unit::Seconds), MetricType::Gauge)?;
        for kind in kinds {
            if let Some(first) = of_kind(kind).map(|token| token.expires_at).min() {
                ConstGauge::new(first).encode(family.encode_family(&[("kind", kind.to_string())])?)?;
            }
        }
        Ok(())
    }
}
