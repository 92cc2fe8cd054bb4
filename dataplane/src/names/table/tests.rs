//! Tests of the table's answers to DNS queries.
use ursa_proxy::control_plane::DnsRecord;

use super::*;

const BACKEND: &str = "backend.svc.mesh.local.";

fn names(records: &[(&str, &[&str])]) -> DnsTable {
    let records = records.iter().map(|(name, ips)| DnsRecord {
        name: (*name).to_owned(),
        ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
    });
    DnsTable {
        partial: false,
        ttl: 30,
        records: records.collect(),
    }
}

fn table() -> Table {
    let many: Vec<String> = (1..=60).map(|n| format!("241.0.1.{n}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    Table::new(&names(&[
        ("backend.svc.mesh.local", &["241.7.9.4"]),
        ("both.svc.mesh.local", &["241.0.0.9", "fd00::9"]),
        ("many.svc.mesh.local", &many),
        ("api.internal", &["242.0.1.1"]),
        ("not a..name", &["241.0.0.1"]),
    ]))
}

fn query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(0x1234, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

fn ask_over(transport: Transport, query: &Message) -> Message {
    match answer(Some(&table()), &query.to_vec().unwrap(), transport) {
        Reply::Answer(bytes) => Message::from_vec(&bytes).unwrap(),
        other => panic!("{other:?}"),
    }
}

fn ask(name: &str, kind: RecordType) -> Message {
    ask_over(Transport::Udp, &query(name, kind))
}

fn is_passed_on(message: &Message) -> bool {
    answer(Some(&table()), &message.to_vec().unwrap(), Transport::Udp) == Reply::PassOn
}

fn assert_no_data(response: &Message) {
    assert_eq!(response.metadata.response_code, ResponseCode::NoError);
    assert!(response.answers.is_empty());
    assert_eq!(response.authorities.len(), 1, "it says how long that counts");
    assert_eq!(response.authorities[0].record_type(), RecordType::SOA);
}

#[test]
fn mesh_name_resolves_to_its_address() {
    let response = ask(BACKEND, RecordType::A);
    let metadata = &response.metadata;
    assert_eq!((metadata.id, metadata.message_type), (0x1234, MessageType::Response));
    assert!(metadata.authoritative && metadata.recursion_desired && metadata.recursion_available && !metadata.truncation);
    assert_eq!(response.answers.len(), 1);
    assert_eq!(response.answers[0].data, RData::A(A::new(241, 7, 9, 4)));
    assert_eq!(response.answers[0].ttl, 30);
    assert_eq!(table().len(), 4, "what is no name is left out");
}

#[test]
fn name_without_an_address_of_the_family_gets_nodata() {
    assert_no_data(&ask(BACKEND, RecordType::AAAA));
    assert_eq!(ask("both.svc.mesh.local.", RecordType::AAAA).answers.len(), 1);
    assert_eq!(ask("both.svc.mesh.local.", RecordType::ANY).answers.len(), 2);
}

#[test]
fn lookup_is_case_insensitive_and_preserves_the_query_case() {
    let response = ask("Backend.SVC.mesh.LOCAL.", RecordType::A);
    assert_eq!(response.answers.len(), 1);
    let wanted = Name::from_ascii("Backend.SVC.mesh.LOCAL.").unwrap();
    assert!(response.queries[0].name().eq_case(&wanted) && response.answers[0].name.eq_case(&wanted));
}

#[test]
fn other_record_types_of_mesh_names_get_nodata() {
    for kind in [
        RecordType::HTTPS,
        RecordType::TXT,
        RecordType::SRV,
        RecordType::MX,
        RecordType::Unknown(4711),
    ] {
        assert_no_data(&ask(BACKEND, kind));
    }
    let mut chaos = query(BACKEND, RecordType::A);
    chaos.queries[0].set_query_class(DNSClass::CH);
    assert_no_data(&ask_over(Transport::Udp, &chaos));
}

#[test]
fn foreign_names_are_forwarded_for_every_record_type() {
    for kind in [RecordType::A, RecordType::SRV, RecordType::TXT, RecordType::Unknown(4711)] {
        assert!(is_passed_on(&query("example.com.", kind)));
    }
    for name in [
        ".",
        "local.",
        "other.local.",
        "other.internal.",
        "notmesh.local.",
        "backend.svc.mesh.local.corp.",
    ] {
        assert!(is_passed_on(&query(name, RecordType::A)), "{name}");
    }
    let mut update = query(BACKEND, RecordType::SOA);
    update.metadata.op_code = OpCode::Notify;
    assert!(is_passed_on(&update));
}

#[test]
fn unknown_name_in_the_mesh_domain_gets_nxdomain() {
    let response = ask("gone.svc.mesh.local.", RecordType::A);
    assert_eq!(response.metadata.response_code, ResponseCode::NXDomain);
    let soa = &response.authorities[0];
    assert_eq!((&soa.name, soa.ttl), (&*ZONE, NEGATIVE_TTL));
    // These parent names must not get NXDOMAIN, because that would also apply to every name below them.
    for above in ["svc.mesh.local.", "mesh.local."] {
        assert_no_data(&ask(above, RecordType::A));
    }
}

#[test]
fn mesh_name_in_a_custom_domain_is_answered_locally() {
    assert_eq!(ask("api.internal.", RecordType::A).answers.len(), 1);
    let none = ask("api.internal.", RecordType::AAAA);
    assert_no_data(&none);
    assert_eq!(none.authorities[0].name, Name::from_ascii("api.internal.").unwrap());
}

#[test]
fn large_answer_is_truncated_for_udp_and_whole_over_tcp() {
    let many = query("many.svc.mesh.local.", RecordType::A);
    let short = ask_over(Transport::Udp, &many);
    assert!(short.metadata.truncation && short.to_vec().unwrap().len() <= 512);
    let whole = ask_over(Transport::Tcp, &many);
    assert_eq!((whole.answers.len(), whole.metadata.truncation), (60, false));
    let mut roomy = many;
    let mut edns = Edns::new();
    edns.set_max_payload(1232).set_dnssec_ok(true);
    roomy.set_edns(edns);
    let fits = ask_over(Transport::Udp, &roomy);
    assert_eq!((fits.answers.len(), fits.metadata.truncation), (60, false));
    assert!(fits.edns.is_some_and(|edns| edns.flags().dnssec_ok));
}

#[test]
fn newer_version_of_edns_is_refused_as_the_rfc_wants() {
    let mut newer = query(BACKEND, RecordType::A);
    let mut edns = Edns::new();
    edns.set_version(1);
    newer.set_edns(edns);
    // Compare the response code as a number, because code 16 has two names: BADVERS and BADSIG.
    assert_eq!(u16::from(ask_over(Transport::Udp, &newer).metadata.response_code), 16);
}

#[test]
fn mesh_names_get_servfail_before_the_table_arrives() {
    let asked = query(BACKEND, RecordType::A).to_vec().unwrap();
    let Reply::Answer(bytes) = answer(None, &asked, Transport::Udp) else {
        panic!("no answer");
    };
    let response = Message::from_vec(&bytes).unwrap();
    assert_eq!(response.metadata.response_code, ResponseCode::ServFail);
    assert!(response.authorities.is_empty(), "nothing to remember");
    let other = query("example.com.", RecordType::A).to_vec().unwrap();
    assert_eq!(answer(None, &other, Transport::Udp), Reply::PassOn);
}

#[test]
fn non_query_messages_are_ignored() {
    let mut response = query(BACKEND, RecordType::A);
    response.metadata.message_type = MessageType::Response;
    response.add_answer(Record::from_rdata(Name::root(), 1, RData::A(A::new(10, 0, 0, 1))));
    for bytes in [response.to_vec().unwrap(), Vec::new(), vec![0; 11], b"GET / HTTP".to_vec()] {
        assert_eq!(answer(Some(&table()), &bytes, Transport::Udp), Reply::Ignore);
    }
    // The query is truncated inside the name. A nameserver may still understand it.
    let cut = &query(BACKEND, RecordType::A).to_vec().unwrap()[..20];
    assert_eq!(answer(Some(&table()), cut, Transport::Udp), Reply::PassOn);
    assert_eq!(failure(cut), Reply::Ignore);
}

#[test]
fn servfail_response_repeats_the_question() {
    let Reply::Answer(bytes) = failure(&query("example.com.", RecordType::TXT).to_vec().unwrap()) else {
        panic!("no answer");
    };
    let response = Message::from_vec(&bytes).unwrap();
    assert_eq!(
        (response.metadata.id, response.metadata.response_code),
        (0x1234, ResponseCode::ServFail)
    );
    assert_eq!(response.queries[0].query_type(), RecordType::TXT);
}

#[test]
fn malformed_queries_do_not_panic() {
    let mut asked = query(BACKEND, RecordType::A);
    asked.set_edns(Edns::new());
    let asked = asked.to_vec().unwrap();
    for end in 0..asked.len() {
        let _ = (answer(Some(&table()), &asked[..end], Transport::Udp), failure(&asked[..end]));
    }
    let table = table();
    for at in 0..asked.len() {
        for byte in 0..=u8::MAX {
            let mut damaged = asked.clone();
            damaged[at] = byte;
            for transport in [Transport::Udp, Transport::Tcp] {
                let _ = (answer(Some(&table), &damaged, transport), failure(&damaged));
            }
        }
    }
}

#[test]
fn partial_table_asks_the_zone_for_the_parent_of_a_name() {
    let table = Table::new(&DnsTable {
        partial: true,
        ..names(&[("etcd-0.etcd.svc.mesh.local", &["241.0.0.1"])])
    });
    let asked = query("etcd.svc.mesh.local.", RecordType::A).to_vec().unwrap();
    assert_eq!(
        answer(Some(&table), &asked, Transport::Udp),
        Reply::LookUp("etcd.svc.mesh.local".into())
    );
}

#[test]
fn partial_table_denies_service_records_without_the_zone() {
    let table = Table::new(&DnsTable {
        partial: true,
        ..names(&[("backend.svc.mesh.local", &["241.0.0.1"])])
    });
    for (prefix, kind) in [("_grpclb._tcp", RecordType::SRV), ("_grpc_config", RecordType::TXT)] {
        let asked = query(&format!("{prefix}.{BACKEND}"), kind).to_vec().unwrap();
        let Reply::Answer(bytes) = answer(Some(&table), &asked, Transport::Udp) else {
            panic!("{prefix} waits for the zone");
        };
        assert_eq!(Message::from_vec(&bytes).unwrap().metadata.response_code, ResponseCode::NXDomain);
    }
}
