//! Exchanges that last: the ways in which TCP connections end, and thousands of open connections and streams.

use std::{convert::Infallible, sync::Arc};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::{
    HeaderMap, Request, Response,
    body::{Frame, Incoming},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    sync::mpsc,
    task::JoinSet,
};
use tokio_stream::wrappers::ReceiverStream;
use ursa_harness::clouds::until;

use super::{
    Endpoint, Observations,
    messages::{ECHO, Peer, chunk, connect, echo, fields, line},
};

const CONNECTIONS: usize = 5_000;
/// Open requests. Envoy's default limits are 1,024.
const STREAMS: usize = 2_000;
/// Connections that are opened at once. With more, a busy machine would reach the timeout for connecting.
const AT_ONCE: usize = 32;

/// The name of each way to end a TCP connection, and the command for it that the client sends.
pub(super) const ENDINGS: [(&str, &str); 3] = [
    ("the client half-closes a TCP connection", "echo"),
    ("the server half-closes a TCP connection", "half-close"),
    ("the server resets a TCP connection", "reset"),
];

fn status(text: String) -> anyhow::Result<Observations> {
    Ok([("status".to_owned(), text)].into())
}

/// A TCP server that speaks first, and then follows one of the commands in [`ENDINGS`].
#[derive(Clone, Default)]
pub(super) struct TcpApplication {
    /// The text that the server read after it had closed its own side of the connection.
    last_words: Arc<Mutex<Option<String>>>,
}

impl TcpApplication {
    pub(super) async fn serve(self, stream: TcpStream) -> anyhow::Result<()> {
        let mut peer = BufReader::new(stream);
        peer.write_all(b"hello\n").await?;
        match line(&mut peer).await?.as_str() {
            "echo" => {
                echo(&mut peer).await?;
                peer.write_all(b"bye").await?;
            }
            "reset" => peer.get_ref().set_zero_linger()?,
            _ => {
                peer.shutdown().await?;
                *self.last_words.lock() = Some(line(&mut peer).await.unwrap_or_default());
            }
        }
        Ok(())
    }

    async fn open(at: &Endpoint, command: &str) -> anyhow::Result<Peer> {
        let mut peer = connect(at).await?;
        ensure!(line(&mut peer).await? == "hello");
        peer.write_all(format!("{command}\n").as_bytes()).await?;
        Ok(peer)
    }

    pub(super) async fn observe(&self, at: &Endpoint, command: &str) -> anyhow::Result<Observations> {
        let (mut peer, mut read) = (Self::open(at, command).await?, String::new());
        if command == "echo" {
            peer.shutdown().await?;
        }
        let end = peer.read_to_string(&mut read).await.map_or("a reset", |_| "an orderly end");
        if command == "half-close" {
            peer.write_all(b"more\n").await?;
            read += &until("the server has read on", async || {
                self.last_words.lock().take().context("it has not")
            })
            .await?;
        }
        let mut all = status(format!("the client reads {end}"))?;
        all.insert("data".into(), format!("data `{read}`"));
        Ok(all)
    }

    pub(super) async fn observe_many(&self, at: &Endpoint) -> anyhow::Result<Observations> {
        let idle = Arc::strong_count(&self.last_words);
        let opening = stream::iter(0..CONNECTIONS).map(|_| Self::open(at, "echo"));
        let all: Vec<Peer> = opening.buffer_unordered(AT_ONCE).try_collect().await?;
        let answers = stream::iter(all).map(async |mut peer| peer.write_all(b"a\n").await.is_ok() && line(&mut peer).await.is_ok());
        let answers: Vec<bool> = answers.buffer_unordered(AT_ONCE).collect().await;
        // Wait for the server's sockets, because the next exchange needs as many open files again.
        let have_ended = async || (Arc::strong_count(&self.last_words) <= idle).then_some(()).context("some are open");
        until("the connections have ended", have_ended).await?;
        status(format!(
            "{} connections answer",
            answers.iter().filter(|is_answered| **is_answered).count()
        ))
    }
}

/// Keeps thousands of requests open at once. On each, the response's chunks must arrive before the request ends.
pub(super) async fn observe_http1(at: &Endpoint) -> anyhow::Result<Observations> {
    let open = async |_| {
        let mut peer = connect(at).await?;
        let request = format!("{ECHO}\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n");
        peer.write_all(request.as_bytes()).await?;
        ensure!(line(&mut peer).await? == "HTTP/1.1 200 OK");
        fields(&mut peer, "").await?;
        ensure!(chunk(&mut peer).await? == "a");
        Ok(peer)
    };
    let all: Vec<Peer> = stream::iter(0..STREAMS).map(open).buffer_unordered(AT_ONCE).try_collect().await?;
    let ask = async |mut peer: Peer| peer.write_all(b"1\r\nb\r\n").await.is_ok() && chunk(&mut peer).await.is_ok_and(|chunk| chunk == "b");
    let answers: Vec<bool> = stream::iter(all).map(ask).buffer_unordered(AT_ONCE).collect().await;
    status(format!(
        "{} streams answer",
        answers.iter().filter(|is_answered| **is_answered).count()
    ))
}

/// Serves a connection of HTTP/2, and sends each request's data and trailers back.
pub(super) async fn serve_http2(stream: TcpStream) -> anyhow::Result<()> {
    let service = service_fn(async |request: Request<Incoming>| Ok::<_, Infallible>(Response::new(request.into_body())));
    let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    Ok(server
        .max_concurrent_streams(None)
        .serve_connection(TokioIo::new(stream), service)
        .await?)
}

/// Keeps thousands of streams open on one connection, and cancels all but one. The last one must go on, and end with its trailers.
pub(super) async fn observe_http2(at: &Endpoint) -> anyhow::Result<Observations> {
    let stream = TokioIo::new(at.connect().await?);
    let (sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let open = async |_| {
        let (frames, body) = mpsc::channel::<Result<Frame<Bytes>, Infallible>>(2);
        frames.send(Ok(Frame::data("a".into()))).await?;
        let request = Request::post("http://a/").body(StreamBody::new(ReceiverStream::new(body)))?;
        let mut response = sender.clone().send_request(request).await?.into_body();
        let first = response.frame().await.context("no data")??;
        ensure!(first.data_ref().is_some_and(|data| data == "a"), "{first:?}");
        Ok((frames, response))
    };
    let mut all: Vec<_> = stream::iter(0..STREAMS).map(open).buffer_unordered(AT_ONCE).try_collect().await?;
    let (frames, response) = all.pop().context("no stream")?;
    drop(all);
    // The reply to a new request proves that the server has read the cancellations.
    drop(open(0).await?);
    let trailers = HeaderMap::from_iter([("x-sum".parse()?, "1".parse()?)]);
    for frame in [Frame::data("b".into()), Frame::trailers(trailers)] {
        frames.send(Ok(frame)).await?;
    }
    drop(frames);
    let rest = response.collect().await?;
    status(format!("trailers {:?} after {:?}", rest.trailers().cloned(), rest.to_bytes()))
}
