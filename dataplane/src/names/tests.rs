//! The resolver over real sockets, with nameservers on loopback.
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use ursa_proxy::control_plane::DnsRecord;
use ursa_runtime::TaskGroup;
use ursa_test_kit::{network, wait};

use super::server::Answered;
use super::*;

const BACKEND: &str = "backend.svc.mesh.local.";

/// A fake nameserver that responds to every query with the query's id, followed by fixed bytes.
struct Nameserver {
    address: SocketAddr,
    queries: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl Nameserver {
    /// Starts a nameserver on a port that is free for both UDP and TCP. With `port` 0 it picks one.
    async fn start(tasks: &TaskGroup, ip: &str, port: u16, answer: &'static [u8]) -> Self {
        let port = if port == 0 { network::next_port() } else { port };
        let (udp, tcp) = (
            UdpSocket::bind((ip, port)).await.unwrap(),
            TcpListener::bind((ip, port)).await.unwrap(),
        );
        let (address, queries) = (udp.local_addr().unwrap(), Arc::new(Mutex::new(Vec::new())));
        let reply = {
            let queries = queries.clone();
            move |query: &[u8]| {
                queries.lock().push(query.to_vec());
                [&query[..2], answer].concat()
            }
        };
        let reply_over_tcp = reply.clone();
        tasks.spawn("nameserver", TaskExitPolicy::Ignore, |_| async move {
            let mut buffer = [0; 4096];
            while let Ok((length, client)) = udp.recv_from(&mut buffer).await {
                udp.send_to(&reply(&buffer[..length]), client).await.unwrap();
            }
        });
        tasks.spawn("nameserver-tcp", TaskExitPolicy::Ignore, |_| async move {
            while let Ok((mut client, _)) = tcp.accept().await {
                while let Some(query) = read(&mut client).await {
                    write(&mut client, &reply_over_tcp(&query)).await;
                }
            }
        });
        Self { address, queries }
    }
}

/// Flags of a successful response, followed by bytes that are not valid DNS.
const OPAQUE: &[u8] = &[0x81, 0x80, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14];
/// Flags of SERVFAIL.
const FAILURE: &[u8] = &[0x81, 0x82, 0, 0, 0, 0, 0, 0, 0, 0];

struct Site {
    address: SocketAddr,
    publisher: Publisher,
    client: UdpSocket,
    _dir: TempDir,
}

impl Site {
    /// Starts a resolver for a test. `nameservers` are the IP addresses to list in `resolv.conf`. `port` is the port of these nameservers;
    /// 0 means the resolver's own port.
    async fn start(nameservers: &[&str], port: u16) -> Self {
        let (tasks, dir) = (TaskGroup::new(), tempfile::tempdir().unwrap());
        let path = dir.path().join("resolv.conf");
        let text: String = nameservers.iter().map(|ip| format!("nameserver {ip}\n")).collect();
        std::fs::write(&path, text).unwrap();
        let mut sockets = Sockets::bind(network::next_port(), false, &Default::default()).unwrap();
        let address = sockets.addresses[0];
        let publisher = Publisher::new(Metrics::default(), DnsTableHandover::default());
        let port = if port == 0 { address.port() } else { port };
        let resolver = Arc::new(Resolver {
            outside: ursa_proxy::call_log::OutsideHosts::default(),
            table: publisher.table.subscribe(),
            forward: Forward::new(Nameservers::new(path, port, Vec::new())),
            zone: None,
            metrics: publisher.metrics.clone(),
            log_limit: LogThrottle::default(),
        });
        let (udp, tcp) = (sockets.udp.remove(0), sockets.tcp.remove(0));
        let again = resolver.clone();
        tasks.spawn("dns-udp", TaskExitPolicy::Shutdown, |cancel| again.udp(udp, cancel));
        tasks.spawn("dns-tcp", TaskExitPolicy::Shutdown, |cancel| resolver.tcp(tcp, cancel));
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.connect(address).await.unwrap();
        Self {
            address,
            publisher,
            client,
            _dir: dir,
        }
    }

    fn publish(&self, ips: &[&str]) {
        self.publisher.publish(&DnsTable {
            partial: false,
            ttl: 30,
            records: vec![DnsRecord {
                name: BACKEND.to_owned(),
                ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
            }],
        });
    }

    async fn exchange(&self, query: &[u8]) -> Vec<u8> {
        self.client.send(query).await.unwrap();
        let mut answer = vec![0; 4096];
        let length = wait::within("an answer", self.client.recv(&mut answer)).await.unwrap();
        answer.truncate(length);
        answer
    }

    async fn ask(&self, name: &str) -> Message {
        Message::from_vec(&self.exchange(&query(name)).await).unwrap()
    }

    fn counted(&self, by: Answered) -> u64 {
        self.publisher.metrics.queries.get_or_create(&by).get()
    }
}

fn query(name: &str) -> Vec<u8> {
    let mut message = Message::new(0x4711, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    message.to_vec().unwrap()
}

async fn read(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await.ok()?.into()];
    stream.read_exact(&mut message).await.ok()?;
    Some(message)
}

async fn write(stream: &mut TcpStream, message: &[u8]) {
    let length = u16::try_from(message.len()).unwrap().to_be_bytes();
    stream.write_all(&[&length, message].concat()).await.unwrap();
}

#[tokio::test]
async fn updated_table_applies_to_the_next_query() {
    let site = Site::start(&[], 0).await;
    assert_eq!(site.ask(BACKEND).await.metadata.response_code, ResponseCode::ServFail);
    for ip in ["241.0.0.1", "241.0.0.2"] {
        site.publish(&[ip]);
        assert_eq!(site.ask(BACKEND).await.answers[0].data.to_string(), ip);
    }
    assert_eq!(site.publisher.metrics.names.get(), 1);
    assert_eq!((site.counted(Answered::BY_MESH), site.counted(Answered::BY_NAMESERVER)), (3, 0));
}

#[tokio::test]
async fn other_queries_and_their_answers_are_passed_on_byte_for_byte() {
    let tasks = TaskGroup::new();
    let nameserver = Nameserver::start(&tasks, "127.0.0.1", 0, OPAQUE).await;
    let site = Site::start(&["127.0.0.1"], nameserver.address.port()).await;
    // The question is followed by bytes that are not a record. The nameserver may still understand them.
    let asked = [&query("example.com.")[..], b"\x01\x02\x03"].concat();
    assert_eq!(site.exchange(&asked).await, [&asked[..2], OPAQUE].concat());
    assert_eq!(*nameserver.queries.lock(), [asked]);
    assert_eq!(site.counted(Answered::BY_NAMESERVER), 1);
}

#[tokio::test]
async fn next_nameserver_is_asked_when_one_fails_or_is_gone() {
    let tasks = TaskGroup::new();
    let failing = Nameserver::start(&tasks, "127.0.0.1", 0, FAILURE).await;
    let port = failing.address.port();
    let good = Nameserver::start(&tasks, "127.0.0.3", port, OPAQUE).await;
    // Nothing listens at 127.0.0.2.
    let site = Site::start(&["127.0.0.1", "127.0.0.2", "127.0.0.3"], port).await;
    let asked = query("example.com.");
    assert_eq!(site.exchange(&asked).await[2..], *OPAQUE);
    assert_eq!((failing.queries.lock().len(), good.queries.lock().len()), (1, 1));
}

#[tokio::test]
async fn client_gets_servfail_if_all_nameservers_fail() {
    let tasks = TaskGroup::new();
    let failing = Nameserver::start(&tasks, "127.0.0.1", 0, FAILURE).await;
    let port = failing.address.port();
    let site = Site::start(&["127.0.0.1"], port).await;
    assert_eq!(site.exchange(&query("example.com.")).await[2..], *FAILURE, "as the nameserver says");
    let site = Site::start(&["127.0.0.2"], port).await;
    assert_eq!(site.ask("example.com.").await.metadata.response_code, ResponseCode::ServFail);
    assert_eq!(site.counted(Answered::BY_NOBODY), 1);
}

/// Simulates redirection rules that also capture the resolver's own traffic, so a forwarded query loops back to the resolver.
#[tokio::test]
async fn looped_query_is_not_forwarded_again() {
    let site = Site::start(&["127.0.0.1"], 0).await;
    assert_eq!(site.ask("example.com.").await.metadata.response_code, ResponseCode::ServFail);
    assert_eq!(site.counted(Answered::BY_NOBODY), 1);
    let mut client = TcpStream::connect(site.address).await.unwrap();
    write(&mut client, &query("example.com.")).await;
    let answer = wait::within("an answer", read(&mut client)).await.unwrap();
    assert_eq!(Message::from_vec(&answer).unwrap().metadata.response_code, ResponseCode::ServFail);
    assert_eq!(site.counted(Answered::BY_NOBODY), 2);
}

#[tokio::test]
async fn one_tcp_connection_gets_whole_answers_from_the_table_and_from_a_nameserver() {
    let tasks = TaskGroup::new();
    let nameserver = Nameserver::start(&tasks, "127.0.0.1", 0, OPAQUE).await;
    let site = Site::start(&["127.0.0.1"], nameserver.address.port()).await;
    let many: Vec<String> = (1..=60).map(|n| format!("241.0.0.{n}")).collect();
    site.publish(&many.iter().map(String::as_str).collect::<Vec<_>>());
    assert!(site.ask(BACKEND).await.metadata.truncation);
    let mut client = TcpStream::connect(site.address).await.unwrap();
    let asked = query("example.com.");
    for _ in 0..2 {
        write(&mut client, &query(BACKEND)).await;
        let answer = wait::within("an answer", read(&mut client)).await.unwrap();
        assert_eq!(Message::from_vec(&answer).unwrap().answers.len(), 60);
        write(&mut client, &asked).await;
        let answer = wait::within("an answer", read(&mut client)).await.unwrap();
        assert_eq!(answer, [&asked[..2], OPAQUE].concat());
    }
    assert_eq!(*nameserver.queries.lock(), [asked.clone(), asked]);
}

#[tokio::test]
async fn tcp_query_gets_servfail_without_a_nameserver() {
    let tasks = TaskGroup::new();
    let elsewhere = Nameserver::start(&tasks, "127.0.0.1", 0, OPAQUE).await;
    let site = Site::start(&["127.0.0.2"], elsewhere.address.port()).await;
    let mut client = TcpStream::connect(site.address).await.unwrap();
    write(&mut client, &query("example.com.")).await;
    let answer = wait::within("an answer", read(&mut client)).await.unwrap();
    assert_eq!(Message::from_vec(&answer).unwrap().metadata.response_code, ResponseCode::ServFail);
}

#[tokio::test]
async fn taken_port_is_explained() {
    let taken = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let error = Sockets::bind(taken.local_addr().unwrap().port(), false, &Default::default())
        .err()
        .unwrap();
    let message = ursa_runtime::error::ErrorChain(&error).to_string();
    assert!(
        message.contains("--dns-proxy-port") && message.contains("another process"),
        "{message}"
    );
}
