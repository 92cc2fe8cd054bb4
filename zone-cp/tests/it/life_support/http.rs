//! An HTTP/1.1 client with keep-alive and without retries.

use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::{Request, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, time::timeout};
use ursa_test_kit::patience;

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct PlainHttpResponse {
    pub status: u16,
    pub body: String,
    /// Whether the server closes the connection after this response.
    pub closes: bool,
}

/// An HTTP/1.1 connection that can be reused.
pub struct PlainHttpConnection(http1::SendRequest<Empty<Bytes>>);

impl PlainHttpConnection {
    pub async fn open(address: SocketAddr) -> Result<Self, String> {
        let stream = TcpStream::connect(address).await.map_err(|e| format!("cannot connect: {e}"))?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|e| e.to_string())?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    /// Whether the server has kept the connection open.
    pub fn is_open(&self) -> bool {
        !self.0.is_closed()
    }

    pub async fn get(&mut self) -> Result<PlainHttpResponse, String> {
        let request = Request::get("/").header(header::HOST, "test").body(Empty::new()).unwrap();
        let exchange = async {
            self.0.ready().await.map_err(|e| e.to_string())?;
            let answer = self.0.send_request(request).await.map_err(|e| e.to_string())?;
            let status = answer.status().as_u16();
            let closes = answer.headers().get(header::CONNECTION).is_some_and(|v| v == "close");
            let body = answer.into_body().collect().await.map_err(|e| e.to_string())?.to_bytes();
            Ok(PlainHttpResponse {
                status,
                body: String::from_utf8_lossy(&body).into_owned(),
                closes,
            })
        };
        timeout(patience::deadline(), exchange)
            .await
            .map_err(|_| "no answer before the deadline".to_owned())?
    }
}
