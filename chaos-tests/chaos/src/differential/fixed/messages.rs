//! A client and an application that exchange HTTP/1 messages as raw bytes, and record what they read.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io,
    sync::Arc,
};

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    sync::watch,
};

use super::{
    Endpoint, Observations,
    exchanges::{Exchange, OK, exchange},
};

pub(super) type Peer = BufReader<TcpStream>;

/// The request line for which the application sends each chunk back at once.
pub(super) const ECHO: &str = "POST /echo HTTP/1.1";

pub(super) async fn connect(at: &Endpoint) -> io::Result<Peer> {
    Ok(BufReader::new(at.connect().await?))
}

pub(super) async fn line(peer: &mut Peer) -> io::Result<String> {
    let mut line = String::new();
    match peer.read_line(&mut line).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(line.trim_end_matches(['\r', '\n']).to_owned()),
    }
}

/// Sends back all that it reads, until the other side closes.
pub(super) async fn echo(peer: &mut Peer) -> io::Result<()> {
    loop {
        let read = peer.fill_buf().await?.to_vec();
        if read.is_empty() {
            return Ok(());
        }
        peer.consume(read.len());
        peer.write_all(&read).await?;
    }
}

/// Puts a text in backticks. A long text is replaced by its length and hash.
fn quoted(text: &str) -> String {
    match text.len() {
        ..=200 => format!("`{text}`"),
        length => format!(
            "of {length} bytes ({:x})",
            BuildHasherDefault::<DefaultHasher>::default().hash_one(text)
        ),
    }
}

/// Reads headers or trailers. `title` is, for example, `request header`.
pub(super) async fn fields(peer: &mut Peer, title: &str) -> io::Result<Observations> {
    let mut all = Observations::new();
    loop {
        let mut field = line(peer).await?;
        // The hash of the caller's certificate differs in each run.
        if let Some(hash) = field.find("Hash=") {
            field.replace_range(hash.., "…");
        }
        // So does an id that a proxy has made up.
        if field
            .strip_prefix("x-request-id: ")
            .is_some_and(|id| id.parse::<uuid::Uuid>().is_ok())
        {
            field = "x-request-id: …".into();
        }
        let Some((name, _)) = field.split_once(':') else { return Ok(all) };
        let known = all.entry(format!("{title} {}", name.to_lowercase()));
        *known.and_modify(|text| text.push(',')).or_insert_with(|| title.to_owned()) += &format!(" {}", quoted(&field));
    }
}

/// Reads one chunk of a body. The last one is empty.
pub(super) async fn chunk(peer: &mut Peer) -> io::Result<String> {
    let size = usize::from_str_radix(&line(peer).await?, 16).map_err(io::Error::other)?;
    if size == 0 { Ok(String::new()) } else { line(peer).await }
}

/// Reads the body and the trailers of a `request` or `response`, whose headers are in `all`.
async fn body(peer: &mut Peer, message: &str, all: &mut Observations) -> io::Result<()> {
    let mut body = String::new();
    if all.contains_key(&format!("{message} header transfer-encoding")) {
        while let Some(chunk) = Some(chunk(peer).await?).filter(|chunk| !chunk.is_empty()) {
            body += &chunk;
        }
        all.extend(fields(peer, &format!("{message} trailer")).await?);
    } else if let Some(length) = all.get(&format!("{message} header content-length")) {
        let length = length
            .trim_matches(|c: char| !c.is_ascii_digit())
            .parse()
            .map_err(io::Error::other)?;
        peer.take(length).read_to_string(&mut body).await?;
    } else if message == "response" {
        peer.read_to_string(&mut body).await?;
    }
    all.insert(format!("{message} body"), format!("{message} body {}", quoted(&body)));
    Ok(())
}

/// An application that gives each request the response of the current exchange.
#[derive(Clone)]
pub(super) struct Application {
    /// The current exchange, and the requests that the application has read since it began.
    current: Arc<Mutex<(Exchange, Vec<Observations>)>>,
    /// Whether the client has sent all that it sends. The response waits for that.
    is_sent: watch::Sender<bool>,
}

impl Application {
    pub(super) fn new() -> Self {
        Self {
            current: Arc::new(Mutex::new((exchange("", "", OK), Vec::new()))),
            is_sent: watch::Sender::new(true),
        }
    }

    pub(super) async fn serve(self, stream: TcpStream) -> anyhow::Result<()> {
        let mut peer = BufReader::new(stream);
        loop {
            let first = line(&mut peer).await?;
            let mut request = fields(&mut peer, "request header").await?;
            if first == ECHO {
                peer.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await?;
                break;
            }
            request.insert("request line".into(), format!("request line {}", quoted(&first)));
            body(&mut peer, "request", &mut request).await?;
            let response = {
                let mut current = self.current.lock();
                current.1.push(request);
                current.0.response.clone()
            };
            self.is_sent.subscribe().wait_for(|is_sent| *is_sent).await?;
            peer.write_all(response.as_bytes()).await?;
            if response.contains("connection: close") {
                return Ok(());
            }
            if response.starts_with("HTTP/1.1 101") {
                break;
            }
        }
        Ok(echo(&mut peer).await?)
    }

    /// Makes an exchange with an endpoint. Returns what the client and the application read.
    pub(super) async fn observe(&self, at: &Endpoint, exchange: &Exchange) -> anyhow::Result<Observations> {
        *self.current.lock() = (exchange.clone(), Vec::new());
        self.is_sent.send_replace(false);
        let (mut peer, mut all) = (connect(at).await?, Observations::new());
        // A proxy may refuse a request before its end.
        let _ = peer.write_all(exchange.request.as_bytes()).await;
        if exchange.half_closes {
            peer.shutdown().await?;
        }
        self.is_sent.send_replace(true);
        if response(&mut peer, exchange, &mut all).await.is_err() {
            all.insert("end".into(), "the connection ends early".into());
        }
        let requests = std::mem::take(&mut self.current.lock().1);
        all.insert("requests".into(), format!("the application gets {} requests", requests.len()));
        all.extend(requests.into_iter().next().unwrap_or_default());
        Ok(all)
    }
}

async fn response(peer: &mut Peer, exchange: &Exchange, all: &mut Observations) -> anyhow::Result<()> {
    loop {
        let first = line(peer).await?;
        let (status, text) = first
            .split_once(' ')
            .and_then(|(_, rest)| rest.split_once(' '))
            .context("no status line")?;
        let headers = fields(peer, "response header").await?;
        if status.starts_with('1') && status != "101" {
            all.insert(format!("interim {status}"), format!("interim status {status}"));
            continue;
        }
        all.extend(headers);
        all.insert("status".into(), format!("status {status}"));
        all.insert("status text".into(), format!("status text {}", quoted(text)));
        return match status {
            "101" if exchange.response.starts_with("HTTP/1.1 101") => {
                peer.write_all(b"ping\n").await?;
                all.insert("echo".into(), format!("echo {}", quoted(&line(peer).await?)));
                Ok(())
            }
            "101" | "204" | "304" => Ok(()),
            _ if exchange.request.starts_with("HEAD") => Ok(()),
            _ => Ok(body(peer, "response", all).await?),
        };
    }
}
