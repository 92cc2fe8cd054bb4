//! Computes what must still be sent to a peer for one type. This is the difference between the sent and the current content, split into parts that
//! fit into a message.
//!
//! The code does no I/O. Content is marked as sent when its first part is returned. Its remaining parts are always returned before any newer
//! content.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use ursa_model::Kind;

use crate::{
    distribution::KdsSnapshot,
    mapping::{EncodedKdsResource, SyncRecipient},
};

/// The overhead of one resource in a response, in bytes: its version, `type_url` and framing. The content and the two copies of the name
/// are counted separately.
const FRAME: usize = 160;

/// Upserts, and names of removed resources.
pub(super) type Delta = (Vec<Arc<EncodedKdsResource>>, Vec<Arc<str>>);

/// Maximum bytes of resources in one response. Zero means no limit.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    /// A set may be split over several responses.
    Chunks(usize),
    /// The first response must contain the complete set; changes may be split.
    Whole(usize),
}

/// The next response of a type.
#[derive(Debug)]
pub(super) enum Next {
    Nothing,
    Response(Delta),
    /// The complete set has this many bytes, which exceeds the limit. This is returned only once for each version of the content.
    TooLarge(usize),
}

#[derive(Clone, Debug, Default)]
pub(super) struct TypeState {
    /// The content that was last sent to the peer. `None` before the first response.
    pub(super) sent: Option<Arc<KdsSnapshot>>,
    pub(super) in_flight: VecDeque<InFlight>,
    pub(super) refused: BTreeMap<Arc<str>, NackedResource>,
    /// Groups of resource names that must be sent again. Each group is sent in its own response.
    pub(super) retry: VecDeque<Vec<Arc<str>>>,
    /// Remaining parts of the content in [`TypeState::sent`].
    rest: VecDeque<Delta>,
    /// The sequence number of content whose complete set is too large to be sent.
    too_large: Option<u64>,
    /// Set after the peer subscribes again. The next response then begins a complete set, and the sender must first tell the peer so in a
    /// control message.
    announce: bool,
}

/// An unanswered response, and the resources in it.
#[derive(Clone, Debug)]
pub(super) struct InFlight {
    pub(super) nonce: u64,
    pub(super) entries: Vec<Arc<EncodedKdsResource>>,
}

/// A resource that the peer rejected, or may have rejected: a peer can reject a response without naming the bad resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NackedResource {
    pub version: Arc<str>,
    pub text: String,
    /// Set if the peer rejected a response without naming the bad resource. All resources of that response get the same group id here. The
    /// group is then retried in halves to find the bad resource.
    pub suspect: Option<u64>,
}

impl TypeState {
    /// Creates the state of a type. `held` is the content that the peer already has.
    pub(super) fn beginning_with(held: Option<Arc<KdsSnapshot>>) -> Self {
        Self {
            sent: held,
            ..Self::default()
        }
    }

    /// Resets the state, so that the complete set is sent again.
    pub(super) fn again(&mut self) {
        self.sent = None;
        self.rest.clear();
        self.refused.clear();
        self.retry.clear();
        self.announce = true;
    }

    /// Whether the sender must send a control message to announce that the response just returned begins a complete set. Calling this
    /// clears the flag.
    pub(super) fn announces_full_set(&mut self) -> bool {
        std::mem::take(&mut self.announce)
    }

    /// Whether parts of a set are still waiting to be sent.
    pub(super) fn has_parts(&self) -> bool {
        !self.rest.is_empty()
    }

    /// Whether all of this content was sent to the peer, including responses that are not acknowledged yet.
    pub(super) fn is_fully_sent(&self, content: &KdsSnapshot) -> bool {
        self.rest.is_empty() && self.sent.as_ref().is_some_and(|s| s.sequence() == content.sequence())
    }

    /// The next response. Marks it as sent.
    pub(super) fn next(&mut self, recipient: &SyncRecipient, kind: Kind, content: &Arc<KdsSnapshot>, limit: Limit) -> Next {
        if let Some(piece) = self.rest.pop_front() {
            return Next::Response(piece);
        }
        let visible = |d: &KdsSnapshot, name: &Arc<str>| d.get(&(kind, name.clone())).filter(|e| recipient.sees(e)).cloned();
        let Some(sent) = self.sent.take() else {
            return self.first(recipient, kind, content, limit);
        };
        let mut upserts = Vec::new();
        let mut removals = Vec::new();
        for name in content.changed_since(&sent, kind) {
            match (visible(&sent, &name), visible(content, &name)) {
                (old, Some(new)) if old.as_ref().is_none_or(|o| o.version != new.version) => upserts.push(new),
                (Some(_), None) => removals.push(name),
                _ => {}
            }
        }
        self.sent = Some(content.clone());
        for name in upserts.iter().map(|e| &e.name).chain(&removals) {
            self.refused.remove(name);
        }
        if !upserts.is_empty() || !removals.is_empty() {
            let (Limit::Chunks(max) | Limit::Whole(max)) = limit;
            return self.pieces(upserts, removals, max);
        }
        // Retries come after new content.
        while let Some(group) = self.retry.pop_front() {
            let again: Vec<_> = group
                .iter()
                .filter(|n| self.refused.contains_key(*n))
                .filter_map(|n| visible(content, n))
                .collect();
            if !again.is_empty() {
                return Next::Response((again, Vec::new()));
            }
        }
        Next::Nothing
    }

    /// Returns the first response, which begins the complete set.
    fn first(&mut self, recipient: &SyncRecipient, kind: Kind, content: &Arc<KdsSnapshot>, limit: Limit) -> Next {
        if self.too_large == Some(content.sequence()) && matches!(limit, Limit::Whole(_)) {
            return Next::Nothing;
        }
        let all: Vec<_> = content
            .of_kind(kind)
            .filter(|(_, e)| recipient.sees(e))
            .map(|(_, e)| e.clone())
            .collect();
        let bytes: usize = all.iter().map(|e| size(e)).sum();
        match limit {
            Limit::Whole(max) if max > 0 && bytes > max => {
                let news = self.too_large.is_none();
                self.too_large = Some(content.sequence());
                if news { Next::TooLarge(bytes) } else { Next::Nothing }
            }
            Limit::Whole(_) => {
                self.too_large = None;
                self.sent = Some(content.clone());
                Next::Response((all, Vec::new()))
            }
            Limit::Chunks(max) => {
                self.too_large = None;
                self.sent = Some(content.clone());
                self.pieces(all, Vec::new(), max)
            }
        }
    }

    /// Splits the changes into parts of at most `max` bytes. Returns the first part, and queues the others.
    fn pieces(&mut self, upserts: Vec<Arc<EncodedKdsResource>>, removals: Vec<Arc<str>>, max: usize) -> Next {
        let max = if max == 0 { usize::MAX } else { max };
        let mut piece: Delta = Default::default();
        let mut bytes = 0_usize;
        let mut add = |piece: &mut Delta, cost: usize, rest: &mut VecDeque<Delta>| {
            if bytes.saturating_add(cost) > max && bytes > 0 {
                rest.push_back(std::mem::take(piece));
                bytes = 0;
            }
            bytes = bytes.saturating_add(cost);
        };
        for entry in upserts {
            add(&mut piece, size(&entry), &mut self.rest);
            piece.0.push(entry);
        }
        for name in removals {
            add(&mut piece, name.len() + 8, &mut self.rest);
            piece.1.push(name);
        }
        self.rest.push_back(piece);
        self.rest.pop_front().map_or(Next::Nothing, Next::Response)
    }
}

fn size(entry: &EncodedKdsResource) -> usize {
    entry.bytes.len() + 2 * entry.name.len() + FRAME
}
