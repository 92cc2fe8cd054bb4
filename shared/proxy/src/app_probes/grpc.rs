//! A gRPC probe. Source: kubelet, `pkg/probe/grpc/grpc.go`: only the status `SERVING` passes.
use std::io;

use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};
use ursa_runtime::error::ErrorChain;

/// Asks the application behind `stream` whether `service` is healthy. An empty name means the whole server.
pub(super) async fn check(stream: TcpStream, service: &str) -> Result<(), String> {
    let address = stream.peer_addr().map_err(|error| format!("{error}\n"))?;
    let mut stream = Some(TokioIo::new(stream));
    let connector = tower::service_fn(move |_| std::future::ready(stream.take().ok_or(io::Error::from(io::ErrorKind::ConnectionReset))));
    let channel = async {
        Endpoint::from_shared(format!("http://{address}"))?
            .connect_with_connector(connector)
            .await
    };
    let channel = channel
        .await
        .map_err(|error| format!("the application does not speak gRPC: {}\n", ErrorChain(&error)))?;
    let request = HealthCheckRequest {
        service: service.to_owned(),
    };
    match HealthClient::new(channel)
        .check(request)
        .await
        .map(|answer| answer.get_ref().status())
    {
        Ok(ServingStatus::Serving) => Ok(()),
        Ok(other) => Err(format!("the application says {}\n", other.as_str_name())),
        Err(status) => Err(format!("the health check failed: {:?}\n", status.code())),
    }
}
