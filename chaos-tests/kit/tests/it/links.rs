//! Hosts, links and NATs, as seen by the sockets and programs on the hosts.
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{Duration, sleep};
use ursa_test_kit::links::{NamespacedHost, NetworkLinkProfile, VirtualNetwork};
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallFailure, CallSpec, HttpBodyProfile, WorkloadClient, WorkloadProtocol, WorkloadServer};

const MS: Duration = Duration::from_millis(1);
const HOUR: Duration = Duration::from_secs(3600);

fn two_hosts() -> (VirtualNetwork, NamespacedHost, NamespacedHost) {
    let mut network = VirtualNetwork::new(1);
    let (east, west) = (network.add_host(), network.add_host());
    (network, east, west)
}

/// Starts a server on `to`, and a caller on `from` that keeps its connections.
async fn workload(protocol: WorkloadProtocol, from: &NamespacedHost, to: &NamespacedHost) -> (WorkloadServer, WorkloadClient) {
    let server = to.run(WorkloadServer::start("server", protocol, to.socket(0))).await;
    let caller = from.run(WorkloadClient::start(protocol, server.address())).await;
    (server, caller.reuse_connections())
}

async fn times_out(caller: &WorkloadClient) -> bool {
    caller.call(CallSpec::default().deadline(100 * MS)).await.failure == Some(CallFailure::Timeout)
}

/// Sends numbered UDP packets from east to west. UDP does not retransmit, so west sees exactly which packets the link dropped.
struct Datagrams {
    network: VirtualNetwork,
    hosts: [NamespacedHost; 3],
    sockets: [UdpSocket; 3],
}

impl Datagrams {
    async fn new(seed: u64) -> Self {
        let mut network = VirtualNetwork::new(seed);
        let hosts = [(); 3].map(|()| network.add_host());
        let bind = async |host: &NamespacedHost| host.run(UdpSocket::bind(host.socket(7))).await.unwrap();
        let sockets = [bind(&hosts[0]).await, bind(&hosts[1]).await, bind(&hosts[2]).await];
        Self { network, hosts, sockets }
    }

    fn set_link(&self, link: NetworkLinkProfile) {
        self.network.set_link(&self.hosts[0], &self.hosts[1], link);
    }

    /// Sends one numbered UDP packet for each of `numbers`, and returns once the link has accepted or dropped all of them. To detect that
    /// moment, this function sends one more packet through the same network device to a third host, and waits for that packet to arrive.
    async fn send(&self, numbers: std::ops::Range<u8>) {
        for number in numbers {
            self.sockets[0].send_to(&[number], self.hosts[1].socket(7)).await.unwrap();
        }
        self.sockets[0].send_to(&[0], self.hosts[2].socket(7)).await.unwrap();
        wait::within("a packet at the third host", self.sockets[2].recv(&mut [0]))
            .await
            .unwrap();
    }

    /// Returns the numbers of the packets that arrived. An end marker, sent over a link without loss, shows when all have arrived.
    async fn received(&self) -> Vec<u8> {
        self.set_link(NetworkLinkProfile::default());
        self.send(254..255).await;
        let mut numbers = Vec::new();
        loop {
            let mut number = [0];
            wait::within("the last packet", self.sockets[1].recv(&mut number)).await.unwrap();
            match number {
                [254] => return numbers,
                [number] => numbers.push(number),
            }
        }
    }
}

#[tokio::test]
async fn call_in_each_protocol_takes_at_least_the_round_trip() {
    let (network, east, west) = two_hosts();
    let check = async |protocol| {
        let (server, caller) = workload(protocol, &east, &west).await;
        let (cold, warm) = (caller.call(CallSpec::default()).await, caller.call(CallSpec::default()).await);
        assert!(cold.is_ok() && cold.duration >= 160 * MS, "{protocol:?}: {cold:?}");
        assert!(warm.is_ok() && warm.duration >= 80 * MS, "{protocol:?}: {warm:?}");
        assert_eq!(server.requests()[0].peer.ip(), east.address());
    };
    network.set_link(&west, &east, NetworkLinkProfile::new(80 * MS));
    futures::future::join_all(WorkloadProtocol::ALL.map(check)).await;
}

#[tokio::test]
async fn new_rate_slows_both_directions_of_an_open_connection() {
    let (network, east, west) = two_hosts();
    let (_server, caller) = workload(WorkloadProtocol::Http1, &east, &west).await;
    assert!(caller.call(CallSpec::default()).await.is_ok());
    network.set_link(&east, &west, NetworkLinkProfile::default().megabits(8));
    for call in [
        CallSpec::post(HttpBodyProfile::bytes(100_000)),
        CallSpec::default().download(HttpBodyProfile::bytes(100_000)),
    ] {
        let outcome = caller.call(call).await;
        assert!(outcome.is_ok() && outcome.duration >= 100 * MS, "{outcome:?}");
    }
}

#[tokio::test]
async fn packets_keep_their_order_when_the_round_trip_shrinks() {
    let datagrams = Datagrams::new(1).await;
    datagrams.set_link(NetworkLinkProfile::new(200 * MS));
    datagrams.send(0..3).await;
    assert_eq!(datagrams.received().await, [0, 1, 2]);
}

#[tokio::test]
async fn same_seed_loses_the_same_packets() {
    let received = async |seed| {
        let datagrams = Datagrams::new(seed).await;
        datagrams.set_link(NetworkLinkProfile::default().loss(0.5));
        datagrams.send(0..60).await;
        datagrams.received().await
    };
    let first = received(1).await;
    assert!((15..45).contains(&first.len()), "{first:?}");
    assert_eq!(received(1).await, first);
    assert_ne!(received(2).await, first);
}

#[tokio::test]
async fn cut_drops_the_packets_of_one_link_until_it_is_restored() {
    let datagrams = Datagrams::new(1).await;
    let [east, west, _] = &datagrams.hosts;
    datagrams.network.cut(west, east);
    datagrams.set_link(NetworkLinkProfile::new(MS));
    datagrams.send(0..3).await;
    datagrams.network.restore(east, west);
    datagrams.send(3..5).await;
    assert_eq!(datagrams.received().await, [3, 4]);
}

#[tokio::test]
async fn only_hosts_inside_a_nat_open_connections_through_it() {
    let (mut network, inside, outside) = two_hosts();
    let neighbour = network.add_host();
    network.add_nat(&[&inside, &neighbour], HOUR);
    for (from, to) in [(&inside, &outside), (&neighbour, &inside)] {
        let (_server, caller) = workload(WorkloadProtocol::Tcp, from, to).await;
        assert!(caller.call(CallSpec::default()).await.is_ok());
    }
    let (server, caller) = workload(WorkloadProtocol::Tcp, &outside, &inside).await;
    assert!(times_out(&caller).await);
    assert!(server.requests().is_empty());
}

#[tokio::test]
async fn call_on_a_forgotten_connection_hangs_and_a_new_connection_works() {
    let (network, inside, outside) = two_hosts();
    let nat = network.add_nat(&[&inside], HOUR);
    let (server, caller) = workload(WorkloadProtocol::Grpc, &inside, &outside).await;
    assert!(caller.call(CallSpec::default()).await.is_ok());
    nat.forget_connections();
    assert!(times_out(&caller).await);
    assert_eq!(server.requests().len(), 1);
    assert!(caller.reuse_connections().call(CallSpec::default()).await.is_ok());
}

#[tokio::test]
async fn nat_forgets_an_idle_flow_by_itself() {
    let datagrams = Datagrams::new(1).await;
    let ([east, west, _], [_, at_west, _]) = (&datagrams.hosts, &datagrams.sockets);
    datagrams.network.add_nat(&[west], 50 * MS);
    at_west.send_to(&[0], east.socket(7)).await.unwrap();
    wait::within("a packet from inside", datagrams.sockets[0].recv(&mut [0]))
        .await
        .unwrap();
    // A sleep is right here, because the test needs the NAT's idle timeout to pass.
    sleep(50 * MS).await;
    datagrams.send(0..1).await;
    assert!(tokio::time::timeout(100 * MS, at_west.recv(&mut [0])).await.is_err());
}

#[tokio::test]
async fn hosts_and_networks_share_no_ports_and_no_route_leads_out() {
    let ((_first, east, west), (_second, twin, _)) = (two_hosts(), two_hosts());
    assert_eq!(east.address(), twin.address());
    let _listener = east.run(TcpListener::bind("0.0.0.0:80")).await.unwrap();
    east.run(TcpStream::connect("127.0.0.1:80")).await.unwrap();
    west.run(TcpStream::connect(east.socket(80))).await.unwrap();
    for host in [&west, &twin] {
        let error = host.run(TcpStream::connect("127.0.0.1:80")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    }
    let mut command = Command::new("ip");
    command.args(["-4", "route"]).stdout(Stdio::piped());
    let routes = west.start(command).await.unwrap().wait_with_output().await.unwrap().stdout;
    let routes = String::from_utf8(routes).unwrap();
    assert_eq!(routes.trim(), "10.77.0.0/24 dev wan proto kernel scope link src 10.77.0.2");
}

#[tokio::test]
async fn server_starts_again_on_its_host() {
    let (_network, east, west) = two_hosts();
    let (mut server, caller) = workload(WorkloadProtocol::Http1, &east, &west).await;
    server.stop().await;
    assert_eq!(caller.call(CallSpec::default()).await.failure, Some(CallFailure::Refused));
    server.start_again().await;
    assert!(caller.call(CallSpec::default()).await.is_ok());
}

/// Returns a command that starts a shell with a child process. Both processes keep their standard output open until they exit.
fn program_with_a_child() -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", "sleep 600 & echo; echo started; wait"]);
    command
}

async fn output_after_start(child: &mut Child) -> BufReader<ChildStdout> {
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    while wait::within("the program starts", lines.next_line()).await.unwrap().unwrap() != "started" {}
    lines.into_inner()
}

#[tokio::test]
async fn dropped_network_leaves_no_program_and_no_thread() {
    let (network, east, _) = two_hosts();
    let mut command = program_with_a_child();
    command.stdout(Stdio::piped());
    let mut program = east.start(command).await.unwrap();
    let mut output = output_after_start(&mut program).await;
    // Keep the namespace file open, so that the kernel cannot reuse its inode for another test's namespace.
    let namespace = east.run(async { std::fs::File::open("/proc/thread-self/ns/net") }).await.unwrap();
    let inode = namespace.metadata().unwrap().ino();
    let has_thread = || {
        let mut threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
        threads.any(|thread| thread.path().join("ns/net").metadata().is_ok_and(|found| found.ino() == inode))
    };
    wait::until("the host's thread is listed", async || has_thread()).await;

    drop(network);
    wait::within("all programs end", output.read_to_end(&mut Vec::new())).await.unwrap();
    wait::until("the host's thread ends", async || !has_thread()).await;
}

#[tokio::test]
async fn killed_test_leaves_no_program() {
    const IS_VICTIM: &str = "URSA_TEST_TO_BE_KILLED";
    let (_network, east, _) = two_hosts();
    if std::env::var_os(IS_VICTIM).is_some() {
        let _program = east.start(program_with_a_child()).await.unwrap();
        return wait::within("the kill", std::future::pending()).await;
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "links::killed_test_leaves_no_program"]);
    let mut test = command.env(IS_VICTIM, "1").stdout(Stdio::piped()).spawn().unwrap();
    let mut output = output_after_start(&mut test).await;
    test.kill().await.unwrap();
    wait::within("all programs end", output.read_to_end(&mut Vec::new())).await.unwrap();
}
