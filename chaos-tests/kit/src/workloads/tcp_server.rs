//! Serves one connection of the TCP protocols.
use std::io;
use std::net::SocketAddr;

use super::instance::{Ending, Instance};
use super::wire::{self, TcpEnd};
use super::{ReceivedRequest, ServerFault, WorkloadProtocol};

/// Answers requests until the peer leaves or a fault ends the connection.
pub(super) async fn serve(instance: &Instance, mut connection: TcpEnd, peer: SocketAddr) -> io::Result<Ending> {
    let protocol = instance.protocol;
    if protocol == WorkloadProtocol::TcpServerFirst {
        if let Some(fault @ (ServerFault::Hang | ServerFault::Reset | ServerFault::Close)) = instance.fault() {
            // Record the connection itself as a request. In this protocol the client sends nothing before the server's greeting, so no real
            // request will arrive.
            let _ = instance.record(ReceivedRequest::new(protocol, peer));
            return Ok(end_without_answer(fault, connection).await);
        }
        connection.write_line(wire::GREETING).await?;
    }
    loop {
        let line = connection.read_line().await?;
        let (fault, progress) = (instance.fault(), instance.record(ReceivedRequest::new(protocol, peer)));
        let parse = |(upload, download): (&str, &str)| Some((upload.parse::<usize>().ok()?, wire::decode_body(download)?));
        let (upload, download) = line.split_once(' ').and_then(parse).ok_or(io::ErrorKind::InvalidData)?;
        connection.read_body(upload, progress).await?;
        match instance.work(protocol, fault).await {
            None => {
                connection.write_line(&instance.name).await?;
                connection.write_body(wire::chunks(download, false)).await?;
            }
            Some(ServerFault::CutBody) => {
                connection.write_line(&instance.name).await?;
                connection.write_body(wire::first_half(download, false)).await?;
                return Ok(Ending::Close);
            }
            Some(fault) => return Ok(end_without_answer(fault, connection).await),
        }
    }
}

async fn end_without_answer(fault: ServerFault, mut connection: TcpEnd) -> Ending {
    if fault == ServerFault::Hang {
        connection.drain().await;
    }
    if fault == ServerFault::Reset {
        Ending::Reset
    } else {
        Ending::Close
    }
}
