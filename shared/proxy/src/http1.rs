//! Sends HTTP/1.1 requests over a connection, one after the other, without a pool and without a task. The connection closes when it is dropped, or
//! when the future of a single request is dropped.
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// Size of the read buffer, and maximum size of the response headers. hyper's default is 400 KiB.
const BUFFER: usize = 64 * 1024;

/// Why an exchange failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The peer closed the connection, or does not speak HTTP.
    #[error("no HTTP answer")]
    Http(#[from] hyper::Error),
    /// The body is too large or ended early.
    #[error("cannot read the answer's body")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// An HTTP/1.1 connection for sequential requests. It has no background task, so it does I/O only while a request waits for its response.
pub(crate) struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// Drives the connection. It never completes, so that it can be polled again for the next request.
    driver: BoxFuture<'static, ()>,
}

impl Connection {
    /// Speaks HTTP over `stream`.
    pub(crate) async fn open<S>(stream: S) -> Result<Self, Error>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (sender, connection) = http1::Builder::new().max_buf_size(BUFFER).handshake(TokioIo::new(stream)).await?;
        let driver = Box::pin(async {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection ended");
            }
            std::future::pending::<()>().await;
        });
        Ok(Self { sender, driver })
    }

    /// Sends `request` and reads the response. The caller must set a timeout. The connection is unusable after an error, or if the future is dropped
    /// early.
    pub(crate) async fn exchange(&mut self, request: Request<Full<Bytes>>, limit: usize) -> Result<(StatusCode, Bytes), Error> {
        let mut body = Vec::new();
        let status = self.stream(request, limit, |part| body.extend_from_slice(part)).await?;
        Ok((status, body.into()))
    }

    /// Sends `request` and passes the response body to `each` in parts, as it arrives.
    pub(crate) async fn stream(
        &mut self,
        request: Request<Full<Bytes>>,
        limit: usize,
        mut each: impl FnMut(&[u8]),
    ) -> Result<StatusCode, Error> {
        let Self { sender, driver } = self;
        let answer = async {
            sender.ready().await?;
            let (head, body) = sender.send_request(request).await?.into_parts();
            let mut body = Limited::new(body, limit);
            while let Some(frame) = body.frame().await {
                if let Some(part) = frame.map_err(Error::Body)?.data_ref() {
                    each(part);
                }
            }
            Ok(head.status)
        };
        // If the connection closes, the future `answer` still completes, with the response that has arrived or with an error.
        tokio::select! {
            biased;
            answer = answer => answer,
            () = driver => Err(Error::Body("the connection ended".into())),
        }
    }
}

/// Sends a single request, and closes the connection.
pub(crate) async fn exchange<S>(stream: S, request: Request<Full<Bytes>>, limit: usize) -> Result<(StatusCode, Bytes), Error>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    Connection::open(stream).await?.exchange(request, limit).await
}
