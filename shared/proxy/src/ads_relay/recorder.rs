//! Follows the ADS streams that pass through the relay, and records in the [`ConfigStore`] which resources Envoy has.
//!
//! Envoy records the versions of a response only if it accepts all of it, and names its versions at the start of each stream. The control
//! plane sends again whatever Envoy does not name. Source: Envoy, `handleGoodResponse` and `getNextRequestAckless` in
//! `source/extensions/config_subscription/grpc/delta_subscription_state.cc`.
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio::sync::Notify;

use super::wire::{self, DeltaRequest, Frame, GrpcMessages};
use crate::stored::record::{DeltaResponse, ENDPOINTS, Record, ResourceNames, SECRET, SentResponse, is_wildcard};
use crate::stored::{ConfigStore, DiskWait};

/// Maximum number of responses without an answer. The zone control plane has at most one of each type.
const MAX_UNANSWERED: usize = 1024;

pub(super) struct StreamRecorder {
    store: ConfigStore,
    /// Notified when the control plane ends a stream without a response, as it does when it refuses the proxy.
    refusals: Arc<Notify>,
    stream: Stream,
    unanswered: Vec<Unanswered>,
    responses: u64,
}

/// The state of the current stream.
#[derive(Default)]
struct Stream {
    id: u32,
    requests: GrpcMessages,
    responses: GrpcMessages,
    /// The types that Envoy has requested.
    types: BTreeSet<String>,
    has_data: bool,
    /// Whether a message could not be read. The messages after it cannot be found.
    is_unreadable: bool,
}

/// A response that Envoy has not answered.
struct Unanswered {
    number: u64,
    type_url: String,
    /// `None` once its stream has ended.
    nonce: Option<String>,
    /// The version of each resource in it, and `None` for a removal.
    versions: Vec<(String, Option<String>)>,
    stored: Option<DiskWait>,
}

impl StreamRecorder {
    pub(super) fn new(store: ConfigStore, refusals: Arc<Notify>) -> Self {
        Self {
            store,
            refusals,
            stream: Stream::default(),
            unanswered: Vec::new(),
            responses: 0,
        }
    }

    /// Records a frame of the control plane.
    pub(super) fn sent_to_envoy(&mut self, frame: &[u8]) {
        let frame = Frame::parse(frame);
        match frame.kind {
            _ if frame.stream != self.stream.id || self.stream.is_unreadable => {}
            wire::HEADERS if frame.ends_stream && !self.stream.has_data => self.refusals.notify_one(),
            wire::DATA => {
                self.stream.has_data |= !frame.data.is_empty();
                self.stream.responses.push(frame.data);
                if let Err(error) = self.read_responses() {
                    self.give_up(&error);
                }
            }
            _ => {}
        }
    }

    /// Records a frame of Envoy, and returns what it must wait for.
    pub(super) fn read_from_envoy(&mut self, frame: &[u8]) -> Vec<DiskWait> {
        let (frame, mut waits) = (Frame::parse(frame), Vec::new());
        if frame.kind == wire::HEADERS {
            self.unanswered.iter_mut().for_each(|response| response.nonce = None);
            self.stream = Stream {
                id: frame.stream,
                ..Stream::default()
            };
        } else if frame.kind == wire::DATA && frame.stream == self.stream.id && !self.stream.is_unreadable {
            self.stream.requests.push(frame.data);
            if let Err(error) = self.read_requests(&mut waits) {
                self.give_up(&error);
            }
        }
        if self.stream.is_unreadable {
            waits.push(self.store.append_durably(Record::Complete(false)));
        }
        waits
    }

    fn give_up(&mut self, error: &io::Error) {
        self.stream.is_unreadable = true;
        self.unanswered.clear();
        self.store.abandon(&error.to_string());
    }

    fn read_responses(&mut self) -> io::Result<()> {
        while let Some(message) = self.stream.responses.pop()? {
            self.response(message)?;
        }
        Ok(())
    }

    fn read_requests(&mut self, waits: &mut Vec<DiskWait>) -> io::Result<()> {
        while let Some(message) = self.stream.requests.pop()? {
            self.request(DeltaRequest::decode(message)?, waits);
        }
        Ok(())
    }

    fn response(&mut self, message: Bytes) -> io::Result<()> {
        if self.unanswered.len() >= MAX_UNANSWERED {
            return Err(io::Error::other("Envoy leaves too many responses unanswered"));
        }
        let response = DeltaResponse::decode(message.clone())?;
        self.responses += 1;
        let number = self.responses;
        let record = Record::Sent(SentResponse { number, message });
        // Endpoints permit nothing, and change often.
        let stored = if response.type_url == ENDPOINTS {
            self.store.append(record);
            None
        } else {
            Some(self.store.append_durably(record))
        };
        let resources = response.resources.into_iter().map(|one| (one.name, Some(one.version)));
        self.unanswered.push(Unanswered {
            number,
            type_url: response.type_url,
            nonce: Some(response.nonce),
            versions: resources.chain(response.removed.into_iter().map(|name| (name, None))).collect(),
            stored,
        });
        Ok(())
    }

    fn request(&mut self, request: DeltaRequest, waits: &mut Vec<DiskWait>) {
        let is_first = self.stream.types.insert(request.type_url.clone());
        let is_answered = |response: &mut Unanswered| {
            response.type_url == request.type_url && response.nonce.as_ref().map_or(is_first, |nonce| *nonce == request.nonce)
        };
        for response in self.unanswered.extract_if(.., is_answered) {
            let has = |(name, version): &(String, Option<String>)| request.versions.get(name) == version.as_ref();
            let is_accepted = match response.nonce {
                Some(_) => request.error.is_none(),
                None => response.versions.iter().all(has),
            };
            if is_accepted {
                self.store.append(Record::Accepted(response.number));
                waits.extend(response.stored);
            } else {
                // The next start would take a response without an answer for accepted.
                waits.push(self.store.append_durably(Record::Rejected(response.number)));
            }
        }
        let (is_of_secrets, type_url) = (request.type_url == SECRET, request.type_url);
        if is_first {
            let names = request.versions.into_keys().collect();
            self.store.append(Record::Retained(ResourceNames { type_url, names }));
        } else if !request.unsubscribe.is_empty() && !is_wildcard(&type_url) {
            let names = request.unsubscribe;
            self.store.append(Record::Unsubscribed(ResourceNames { type_url, names }));
        }
        if is_of_secrets && !is_first {
            self.store.drop_old_secrets();
        }
    }
}

#[cfg(test)]
mod tests;
