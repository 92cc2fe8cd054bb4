//! Folds the records of the file into the configuration that Envoy has, and decides whether a proxy may start from it.
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message;
use x509_parser::pem::parse_x509_pem;

use super::record::{DeltaResource, DeltaResponse, Record, SECRET, SentResponse, StoredBootstrap, TopicAnswer};

/// Name prefix of the secret with the workload's certificate. The name is the KRI of a MeshIdentity.
const IDENTITY_SECRET: &str = "kri_mid_";

/// xDS resources by type URL and name.
pub(crate) type ResourcesByType = BTreeMap<String, BTreeMap<String, DeltaResource>>;

/// The configuration that the records of a file add up to.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct StoredContent {
    pub(crate) bootstrap: StoredBootstrap,
    pub(crate) resources: ResourcesByType,
    /// The answers of the long polls, by route.
    pub(crate) topics: BTreeMap<String, Vec<u8>>,
    /// The responses that Envoy has not answered, by number.
    unanswered: BTreeMap<u64, Bytes>,
    is_complete: bool,
}

impl StoredContent {
    pub(super) fn new(bootstrap: StoredBootstrap) -> Self {
        Self {
            bootstrap,
            ..Self::default()
        }
    }

    pub(super) fn apply(&mut self, record: Record) -> io::Result<()> {
        match record {
            Record::Bootstrap(bootstrap) => self.bootstrap = bootstrap,
            Record::Sent(SentResponse { number, message }) => drop(self.unanswered.insert(number, message)),
            Record::Accepted(number) => {
                if let Some(message) = self.unanswered.remove(&number) {
                    self.accept(message)?;
                }
            }
            Record::Rejected(number) => drop(self.unanswered.remove(&number)),
            Record::Retained(kept) => {
                let names = BTreeSet::from_iter(kept.names);
                let resources = self.resources.entry(kept.type_url).or_default();
                resources.retain(|name, _| names.contains(name));
            }
            Record::Unsubscribed(gone) => self.remove(gone.type_url, &gone.names),
            Record::Topic(TopicAnswer { path, body }) => drop(self.topics.insert(path, body.into())),
            Record::Complete(is_complete) => self.is_complete = is_complete,
        }
        Ok(())
    }

    /// Applies the responses without an answer. The proxy may have acknowledged them, because only the response is synced before that.
    pub(super) fn accept_unanswered(&mut self) -> io::Result<()> {
        std::mem::take(&mut self.unanswered)
            .into_values()
            .try_for_each(|message| self.accept(message))
    }

    fn accept(&mut self, message: Bytes) -> io::Result<()> {
        let response = DeltaResponse::decode(message)?;
        self.remove(response.type_url.clone(), &response.removed);
        let resources = self.resources.entry(response.type_url).or_default();
        for resource in response.resources {
            // The copy lets go of the response, most of which may be out of date soon.
            let body = Bytes::copy_from_slice(&resource.body);
            resources.insert(resource.name.clone(), DeltaResource { body, ..resource });
        }
        Ok(())
    }

    fn remove(&mut self, type_url: String, names: &[String]) {
        let resources = self.resources.entry(type_url).or_default();
        for name in names {
            resources.remove(name);
        }
    }

    /// Yields the fewest records that add up to this content.
    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        let sent = |number, message| Record::Sent(SentResponse { number, message });
        let resources = self.resources.iter().flat_map(move |(type_url, resources)| {
            let response = DeltaResponse {
                type_url: type_url.clone(),
                resources: resources.values().cloned().collect(),
                ..DeltaResponse::default()
            };
            [sent(0, response.encode_to_vec().into()), Record::Accepted(0)]
        });
        let topics = self.topics.clone().into_iter();
        [Record::Bootstrap(self.bootstrap.clone()), Record::Complete(self.is_complete)]
            .into_iter()
            .chain(resources)
            .chain(topics.map(|(path, body)| Record::Topic(TopicAnswer { path, body: body.into() })))
            .chain(self.unanswered.iter().map(move |(number, message)| sent(*number, message.clone())))
    }

    /// Returns why a proxy cannot start from this content at the time `now`.
    pub(super) fn obstacle(&self, now: SystemTime) -> Option<String> {
        let address = &self.bootstrap.local_address;
        if !self.is_complete {
            return Some("the proxy has never become ready with it".to_owned());
        }
        if !address.is_empty() && super::local_address(address).is_none() {
            return Some(format!("this machine does not have the address {address}"));
        }
        let secrets = self.resources.get(SECRET).into_iter().flat_map(BTreeMap::values);
        let mut identities = secrets.filter(|secret| secret.name.starts_with(IDENTITY_SECRET));
        identities.find_map(|secret| match expiry(&secret.body) {
            Some(expiry) if now < expiry => None,
            Some(expiry) => Some(format!("its certificate expired at {}", humantime::format_rfc3339_seconds(expiry))),
            None => Some("its certificate cannot be read".to_owned()),
        })
    }
}

/// Returns when the first certificate in an encoded secret expires. Protobuf leaves the PEM text as it is.
fn expiry(secret: &[u8]) -> Option<SystemTime> {
    const BEGIN: &[u8] = b"-----BEGIN CERTIFICATE-----";
    let at = secret.windows(BEGIN.len()).position(|window| window == BEGIN)?;
    let (_, pem) = parse_x509_pem(secret.get(at..)?).ok()?;
    let seconds = pem.parse_x509().ok()?.validity().not_after.timestamp();
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds.try_into().ok()?))
}
