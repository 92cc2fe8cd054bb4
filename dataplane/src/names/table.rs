//! Answers DNS queries for the names of the mesh. This module does no I/O.
//!
//! - A name that exists never gets NXDOMAIN, for any record type. Otherwise musl's resolver would give up on a name that has only an IPv4
//!   or only an IPv6 address.
//! - Names below `mesh.local` are never forwarded, so that no client caches another server's NXDOMAIN. If the table is partial, missing
//!   names are looked up at the zone control plane, unless they have an underscore.
//! - Queries for all other names go to the nameservers of this machine.
//!
//! Sources: RFC 1035, RFC 2308 (negative answers), RFC 6891 (EDNS), RFC 8020 (NXDOMAIN covers the names below).
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, SOA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};
use tracing::warn;
use ursa_proxy::control_plane::DnsTable;

/// TTL of negative answers, in seconds. It is short, because a missing name may appear soon.
const NEGATIVE_TTL: u32 = 5;
/// Maximum UDP query size that we advertise to clients that use EDNS.
const MAX_QUERY: u16 = 4096;

/// Kuma's domain for names of the mesh.
static ZONE: LazyLock<Name> = LazyLock::new(|| Name::from_ascii("mesh.local.").expect("a valid name"));

/// The names of the mesh and their addresses. Lookups ignore case.
#[derive(Debug, Default)]
pub(crate) struct Table {
    ttl: u32,
    names: HashMap<Name, Addresses>,
    records: usize,
    /// Whether the table is incomplete. If so, the zone control plane knows more names below `mesh.local` than the table contains.
    is_partial: bool,
}

#[derive(Debug, Default)]
struct Addresses {
    v4: Vec<Ipv4Addr>,
    v6: Vec<Ipv6Addr>,
}

/// What to do about a message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// Send this response.
    Answer(Vec<u8>),
    /// Forward the query to the nameservers of this machine.
    PassOn,
    /// Ask the zone control plane for this hostname.
    LookUp(String),
    /// Drop the message: it is not a query.
    Ignore,
}

/// The protocol over which a query arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Transport {
    /// A response that exceeds the client's packet size is truncated, and flagged as such.
    Udp,
    /// A response may have the full size of a DNS message.
    Tcp,
}

impl Table {
    /// Builds the table from the control plane's names. Skips invalid names.
    pub(crate) fn new(names: &DnsTable) -> Self {
        let mut table = Self {
            ttl: names.ttl,
            is_partial: names.partial,
            ..Self::default()
        };
        for record in &names.records {
            let Ok(mut name) = Name::from_ascii(&record.name) else {
                warn!(name = record.name, "the control plane sent an invalid DNS name");
                continue;
            };
            name.set_fqdn(true);
            // Add the parent domains of the name, as names that exist but have no addresses. Skip this if the table is incomplete
            // (`partial`), because a parent domain may then be the name of a Service that is missing from the table.
            let mut above = name.base_name();
            while !names.partial && ZONE.zone_of(&above) {
                table.names.entry(above.clone()).or_default();
                above = above.base_name();
            }
            let addresses = table.names.entry(name).or_default();
            for ip in &record.ips {
                match ip {
                    IpAddr::V4(ip) => addresses.v4.push(*ip),
                    IpAddr::V6(ip) => addresses.v6.push(*ip),
                }
            }
            table.records += 1;
        }
        table
    }

    /// Number of records that the table was built from.
    pub(crate) fn len(&self) -> usize {
        self.records
    }
}

/// Answers a DNS query. While `table` is `None`, queries for the mesh's hostnames get SERVFAIL.
pub(crate) fn answer(table: Option<&Table>, query: &[u8], transport: Transport) -> Reply {
    let mut decoder = BinDecoder::new(query);
    let header = match Header::read(&mut decoder) {
        Ok(header) if header.metadata.message_type == MessageType::Query => header,
        // Replying to a response could cause an endless loop.
        _ => return Reply::Ignore,
    };
    if header.metadata.op_code != OpCode::Query || header.counts.queries != 1 {
        return Reply::PassOn;
    }
    // Parse only the question at first. Queries for names outside the mesh are forwarded without further parsing, because nameservers may
    // support features that we do not.
    let Ok(question) = Query::read(&mut decoder) else {
        return Reply::PassOn;
    };
    let found = table.and_then(|table| table.names.get(question.name()));
    let in_zone = ZONE.zone_of(question.name());
    if found.is_none() && !in_zone {
        return Reply::PassOn;
    }
    if found.is_none() && table.is_some_and(|table| table.is_partial) && can_be_generated(question.name()) {
        return Reply::LookUp(question.name().to_lowercase().to_ascii().trim_end_matches('.').to_owned());
    }
    let mut response = response_to(&header.metadata, &question);
    response.metadata.authoritative = true;
    let edns = Message::from_vec(query).ok().and_then(|message| message.edns);
    let limit = match transport {
        Transport::Udp => edns.as_ref().map_or(512, Edns::max_payload).max(512),
        Transport::Tcp => u16::MAX,
    };
    if let Some(asked) = &edns {
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_QUERY).set_dnssec_ok(asked.flags().dnssec_ok);
        response.set_edns(edns);
    }
    match (table, found) {
        _ if edns.is_some_and(|edns| edns.version() > 0) => response.metadata.response_code = ResponseCode::BADVERS,
        (None, _) => response.metadata.response_code = ResponseCode::ServFail,
        (Some(table), Some(addresses)) => {
            response.add_answers(addresses.records(&question, table.ttl));
        }
        (Some(_), None) => response.metadata.response_code = ResponseCode::NXDomain,
    }
    let is_negative = matches!(response.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain);
    if is_negative && response.answers.is_empty() {
        // The SOA record sets the negative TTL. A name outside `mesh.local` is treated as the root of its own DNS zone.
        response.add_authority(start_of(if in_zone { &ZONE } else { question.name() }));
    }
    encode(&response, limit)
}

/// Whether a HostnameGenerator can produce this name. Its names have no underscore, so queries such as `_grpc_config.NAME` and
/// `_mongodb._tcp.NAME` need no zone control plane. gRPC clients in Go wait for the answers to such queries before they connect.
fn can_be_generated(name: &Name) -> bool {
    !name.iter().any(|label| label.contains(&b'_'))
}

/// Answers a query with SERVFAIL.
pub(crate) fn failure(query: &[u8]) -> Reply {
    let mut decoder = BinDecoder::new(query);
    match (Header::read(&mut decoder), Query::read(&mut decoder)) {
        (Ok(header), Ok(question)) => {
            let mut response = response_to(&header.metadata, &question);
            response.metadata.response_code = ResponseCode::ServFail;
            encode(&response, u16::MAX)
        }
        _ => Reply::Ignore,
    }
}

/// Creates an empty response. It repeats the question exactly, because some resolvers randomize the case of letters and check it in the response.
fn response_to(asked: &Metadata, question: &Query) -> Message {
    let mut response = Message::response(asked.id, asked.op_code);
    response.metadata.recursion_desired = asked.recursion_desired;
    response.metadata.recursion_available = true;
    response.add_query(question.clone());
    response
}

fn encode(response: &Message, limit: u16) -> Reply {
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    // Records beyond the limit are left out, and the message is marked as truncated.
    encoder.set_max_size(limit);
    match response.emit(&mut encoder) {
        Ok(()) => Reply::Answer(bytes),
        Err(_) => Reply::Ignore,
    }
}

impl Addresses {
    fn records(&self, question: &Query, ttl: u32) -> Vec<Record> {
        let (v4, v6) = match (question.query_class(), question.query_type()) {
            (DNSClass::IN | DNSClass::ANY, RecordType::A) => (true, false),
            (DNSClass::IN | DNSClass::ANY, RecordType::AAAA) => (false, true),
            (DNSClass::IN | DNSClass::ANY, RecordType::ANY) => (true, true),
            _ => (false, false),
        };
        let v4 = self.v4.iter().filter(|_| v4).map(|ip| RData::A(A(*ip)));
        let v6 = self.v6.iter().filter(|_| v6).map(|ip| RData::AAAA(AAAA(*ip)));
        v4.chain(v6)
            .map(|data| Record::from_rdata(question.name().clone(), ttl, data))
            .collect()
    }
}

fn start_of(zone: &Name) -> Record {
    let seconds = 60;
    let soa = SOA::new(zone.clone(), zone.clone(), 1, seconds, seconds, seconds, NEGATIVE_TTL);
    Record::from_rdata(zone.clone(), NEGATIVE_TTL, RData::SOA(soa))
}

#[cfg(test)]
mod tests;
