//! Passes an order of `ursactl upgrade proxies` from the zone to the machine's installer, and its answer back. The installer decides
//! everything, and listens only after the machine's administrator has staged a bundle.
use std::io;

use bytes::Bytes;
use http::StatusCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use ursa_runtime::hot_restart::{MAX_MESSAGE, ORDERS_SOCKET};
use ursa_runtime::lease::within;

/// The path of an admin query that is such an order. Its query string is the order.
pub(super) const ROUTE: &str = "/ursa/upgrade";

/// Returns the installer's answer. Without an installer, the answer has the version of this program.
pub(super) async fn pass_on(order: &str) -> (StatusCode, Bytes) {
    let exchange = async {
        let mut installer = match UnixStream::connect(ORDERS_SOCKET).await {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                return Ok(serde_json::json!({"unstaged": crate::VERSION}).to_string().into_bytes());
            }
            connected => connected?,
        };
        installer.write_all(format!("{order}\n").as_bytes()).await?;
        let mut answer = Vec::new();
        installer.take(MAX_MESSAGE).read_to_end(&mut answer).await?;
        io::Result::Ok(answer)
    };
    match within(crate::admin::DEADLINE, exchange).await {
        Ok(Ok(answer)) => (StatusCode::OK, answer.into()),
        Ok(Err(error)) => (StatusCode::BAD_GATEWAY, format!("cannot use {ORDERS_SOCKET}: {error}").into()),
        Err(_) => (StatusCode::GATEWAY_TIMEOUT, format!("nothing answers at {ORDERS_SOCKET}").into()),
    }
}
