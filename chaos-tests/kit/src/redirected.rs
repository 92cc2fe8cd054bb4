//! Redirects a network namespace's connections to a sidecar, and queries the sidecar's DNS resolver.
//!
//! `dataplane transparent-proxy` uses the user ID to tell the sidecar's connections from the application's, but a test runs as a single
//! user. So this module redirects only connections to virtual IPs. The sidecar itself never connects to those addresses.
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::net::UdpSocket;

use crate::{network, wait};

/// Redirects each new connection whose destination is a virtual IP, so that it reaches `port` on loopback. This applies in the calling
/// thread's network namespace. A later call replaces the port.
///
/// # Panics
/// If `ip` or `nft` is missing.
pub fn redirect_virtual_ips(port: u16) {
    network::isolate();
    let rules = format!(
        "add table ip test; flush table ip test; add chain ip test out {{ type nat hook output priority -100; }}; \
         add rule ip test out ip daddr 241.0.0.0-243.255.255.255 meta l4proto tcp redirect to :{port}"
    );
    let route = ["route", "replace", "local", "240.0.0.0/6", "dev", "lo", "src", "127.0.0.1"];
    for (program, arguments) in [("ip", &route[..]), ("nft", &[&*rules])] {
        let output = Command::new(program).args(arguments).output();
        let output = output.unwrap_or_else(|error| panic!("{program} (packages iproute2 and nftables): {error}"));
        assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

/// Asks the DNS server at `port` on loopback for the IPv4 address of `hostname`. If the lookup fails, the error is the name of the DNS
/// response code.
///
/// # Panics
/// If the resolver does not answer.
pub async fn resolve(port: u16, hostname: String) -> Result<Ipv4Addr, &'static str> {
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(Name::from_ascii(hostname).expect("a valid name"), RecordType::A));
    let (socket, mut answer) = (UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port"), vec![0; 512]);
    let query = query.to_vec().expect("a small message");
    socket.send_to(&query, (Ipv4Addr::LOCALHOST, port)).await.expect("loopback is up");
    let length = wait::within("the resolver answers", socket.recv(&mut answer))
        .await
        .expect("an answer");
    let answer = Message::from_vec(&answer[..length]).expect("a valid answer");
    match (
        answer.answers.first().and_then(|record| record.data.ip_addr()),
        answer.metadata.response_code,
    ) {
        (Some(IpAddr::V4(address)), _) => Ok(address),
        (_, ResponseCode::NXDomain) => Err("NXDOMAIN"),
        (_, ResponseCode::ServFail) => Err("SERVFAIL"),
        _ => Err("no address"),
    }
}
