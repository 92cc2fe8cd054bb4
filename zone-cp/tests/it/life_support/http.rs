//! An HTTP/1.1 client that asks once and keeps a connection if it may. No retry.

use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::{Request, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, time::timeout};
use ursa_test_kit::patience;

/// One answer.
#[derive(Clone, Debug)]
pub struct Answer {
    pub status: u16,
    pub body: String,
    /// The server closes the connection.
    pub closes: bool,
}

/// A connection that may be kept.
pub struct Connection(http1::SendRequest<Empty<Bytes>>);

impl Connection {
    pub async fn open(address: SocketAddr) -> Result<Self, String> {
        let stream = TcpStream::connect(address).await.map_err(|e| format!("cannot connect: {e}"))?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|e| e.to_string())?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    /// The server has not closed it.
    pub fn is_open(&self) -> bool {
        !self.0.is_closed()
    }

    pub async fn get(&mut self) -> Result<Answer, String> {
        let request = Request::get("/").header(header::HOST, "test").body(Empty::new()).unwrap();
        let exchange = async {
            self.0.ready().await.map_err(|e| e.to_string())?;
            let answer = self.0.send_request(request).await.map_err(|e| e.to_string())?;
            let status = answer.status().as_u16();
            let closes = answer.headers().get(header::CONNECTION).is_some_and(|v| v == "close");
            let body = answer.into_body().collect().await.map_err(|e| e.to_string())?.to_bytes();
            Ok(Answer {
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
