//! Exchanges that last: the ways in which TCP connections end, and thousands of open connections and streams.

use std::{convert::Infallible, io, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, stream};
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
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use ursa_test_kit::wait;

use super::{
    Observations,
    messages::{ECHO, Peer, chunk, connect, echo, fields, line},
};

const CONNECTIONS: usize = 5_000;
/// Open requests. Envoy's default limits are 1,024.
const STREAMS: usize = 2_000;
/// Connections that are opened at once. With more, a busy machine would reach the timeout for connecting.
const AT_ONCE: usize = 32;

/// The name of each way to end a TCP connection, and the command for it that the client sends.
pub const ENDINGS: [(&str, &str); 3] = [
    ("the client half-closes a TCP connection", "echo"),
    ("the server half-closes a TCP connection", "half-close"),
    ("the server resets a TCP connection", "reset"),
];

fn status(text: String) -> Observations {
    [("status".to_owned(), text)].into()
}

/// A TCP server that speaks first, and then follows one of the commands in [`ENDINGS`].
#[derive(Clone, Default)]
pub struct TcpApplication {
    /// The text that the server read after it had closed its own side of the connection.
    last_words: Arc<Mutex<Option<String>>>,
}

impl TcpApplication {
    pub async fn start(address: &str) -> Self {
        let (it, listener) = (Self::default(), TcpListener::bind(address).await.unwrap());
        let own = it.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(own.clone().serve(BufReader::new(stream)));
            }
        });
        it
    }

    async fn serve(self, mut peer: Peer) -> io::Result<()> {
        peer.write_all(b"hello\n").await?;
        match line(&mut peer).await?.as_str() {
            "echo" => {
                echo(&mut peer).await?;
                peer.write_all(b"bye").await
            }
            "reset" => peer.get_ref().set_zero_linger(),
            _ => {
                peer.shutdown().await?;
                *self.last_words.lock() = Some(line(&mut peer).await.unwrap_or_default());
                Ok(())
            }
        }
    }

    async fn open(address: &str, command: &str) -> Peer {
        let mut peer = connect(address).await;
        assert_eq!(line(&mut peer).await.unwrap(), "hello");
        peer.write_all(format!("{command}\n").as_bytes()).await.unwrap();
        peer
    }

    pub async fn observe(&self, address: &str, command: &str) -> Observations {
        let (mut peer, mut read) = (Self::open(address, command).await, String::new());
        if command == "echo" {
            peer.shutdown().await.unwrap();
        }
        let end = peer.read_to_string(&mut read).await.map_or("a reset", |_| "an orderly end");
        if command == "half-close" {
            peer.write_all(b"more\n").await.unwrap();
            read += &wait::until("the server has read on", async || self.last_words.lock().take()).await;
        }
        let mut all = status(format!("the client reads {end}"));
        all.insert("data".into(), format!("data `{read}`"));
        all
    }

    pub async fn observe_many(&self, address: &str) -> Observations {
        let idle = Arc::strong_count(&self.last_words);
        let opening = stream::iter(0..CONNECTIONS).map(|_| Self::open(address, "echo"));
        let all: Vec<Peer> = opening.buffer_unordered(AT_ONCE).collect().await;
        let answers = stream::iter(all).map(async |mut peer| peer.write_all(b"a\n").await.is_ok() && line(&mut peer).await.is_ok());
        let answers: Vec<bool> = answers.buffer_unordered(AT_ONCE).collect().await;
        // Wait for the server's sockets, because the next exchange needs as many open files again.
        wait::until("the connections have ended", async || Arc::strong_count(&self.last_words) <= idle).await;
        status(format!(
            "{} connections answer",
            answers.iter().filter(|is_answered| **is_answered).count()
        ))
    }
}

/// Keeps thousands of requests open at once. On each, the response's chunks must arrive before the request ends.
pub async fn observe_http1(address: &str) -> Observations {
    let open = async |_| {
        let mut peer = connect(address).await;
        let request = format!("{ECHO}\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n");
        peer.write_all(request.as_bytes()).await.unwrap();
        assert_eq!(line(&mut peer).await.unwrap(), "HTTP/1.1 200 OK");
        fields(&mut peer, "").await.unwrap();
        assert_eq!(chunk(&mut peer).await.unwrap(), "a");
        peer
    };
    let all: Vec<Peer> = stream::iter(0..STREAMS).map(open).buffer_unordered(AT_ONCE).collect().await;
    let ask = async |mut peer: Peer| peer.write_all(b"1\r\nb\r\n").await.is_ok() && chunk(&mut peer).await.is_ok_and(|chunk| chunk == "b");
    let answers: Vec<bool> = stream::iter(all).map(ask).buffer_unordered(AT_ONCE).collect().await;
    status(format!(
        "{} streams answer",
        answers.iter().filter(|is_answered| **is_answered).count()
    ))
}

/// Starts an HTTP/2 server that sends each request's data and trailers back.
pub async fn start_http2(address: &str) {
    let listener = TcpListener::bind(address).await.unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(async |request: Request<Incoming>| Ok::<_, Infallible>(Response::new(request.into_body())));
            let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.max_concurrent_streams(None).serve_connection(TokioIo::new(stream), service));
        }
    });
}

/// Keeps thousands of streams open on one connection, and cancels all but one. The last one must go on, and end with its trailers.
pub async fn observe_http2(address: &str) -> Observations {
    let stream = TokioIo::new(TcpStream::connect(address).await.unwrap());
    let (sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    let open = async |_| {
        let (frames, body) = mpsc::channel::<Result<Frame<Bytes>, Infallible>>(2);
        frames.send(Ok(Frame::data("a".into()))).await.unwrap();
        let request = Request::post("http://a/").body(StreamBody::new(ReceiverStream::new(body))).unwrap();
        let mut response = sender.clone().send_request(request).await.unwrap().into_body();
        assert_eq!(response.frame().await.unwrap().unwrap().into_data().unwrap(), "a");
        (frames, response)
    };
    let mut all: Vec<_> = stream::iter(0..STREAMS).map(open).buffer_unordered(AT_ONCE).collect().await;
    let (frames, response) = all.pop().unwrap();
    drop(all);
    // The reply to a new request proves that the server has read the cancellations.
    drop(open(0).await);
    let trailers = HeaderMap::from_iter([("x-sum".parse().unwrap(), "1".parse().unwrap())]);
    for frame in [Frame::data("b".into()), Frame::trailers(trailers)] {
        frames.send(Ok(frame)).await.unwrap();
    }
    drop(frames);
    let rest = response.collect().await.unwrap();
    status(format!("trailers {:?} after {:?}", rest.trailers().cloned(), rest.to_bytes()))
}
