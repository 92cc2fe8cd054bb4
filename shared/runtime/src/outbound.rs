//! Connections to servers that may be outside of the company's network: TCP, through the proxy in `HTTPS_PROXY` unless `NO_PROXY` names the server.
//!
//! The two variables have the same meaning as in Go programs such as kubectl and Helm
//! (<https://pkg.go.dev/golang.org/x/net/http/httpproxy>): the upper-case name takes precedence over the lower-case one, loopback addresses
//! are never proxied, and an entry of `NO_PROXY` may have a port. TLS runs end to end, inside a `CONNECT` tunnel.
use std::io;
use std::net::IpAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use http::uri::Scheme;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::{HttpConnector, proxy::Tunnel};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tower::{Service, ServiceExt, util::BoxCloneService};

use crate::error::Chain;
use crate::progress::{MeteredStream, Progress};

/// Total timeout for opening a TCP connection. If a host name resolves to several addresses, the time is divided among them.
const CONNECT: Duration = Duration::from_secs(10);
/// Idle time before the first TCP keep-alive probe. Azure's load balancers forget a connection after 240 s, AWS's after 350 s.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// An HTTP/1.1 client for requests with bodies of type `B`. Create it with [`client`].
pub type Client<B> = hyper_util::client::legacy::Client<HttpsConnector<Connector>, B>;

/// Creates a client for `https://` and `http://` addresses. `trust` decides which certificates it accepts. It sends `http://` requests directly.
pub fn client<B>(mut trust: ClientConfig) -> Client<B>
where
    B: hyper::body::Body + Send,
    B::Data: Send,
{
    // The builder sets the ALPN protocols itself, and rejects a TLS configuration that already has some.
    trust.alpn_protocols.clear();
    let builder = HttpsConnectorBuilder::new().with_tls_config(trust).https_or_http().enable_http1();
    hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build(builder.wrap_connector(Connector::from_environment()))
}

/// Opens TCP connections, directly or through a proxy. hyper and tonic use it as a connector.
#[derive(Clone)]
pub struct Connector {
    /// The value of `HTTPS_PROXY`. It may hold a password, so it is never printed.
    proxy: String,
    /// The value of `NO_PROXY`.
    exceptions: String,
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

impl Connector {
    /// Reads `HTTPS_PROXY` and `NO_PROXY`, or their lower-case forms.
    pub fn from_environment() -> Self {
        let first = |names: [&str; 2]| {
            let values = names.into_iter().filter_map(std::env::var_os);
            let mut values = values.map(|value| value.to_string_lossy().trim().to_owned());
            values.find(|value| !value.is_empty()).unwrap_or_default()
        };
        Self {
            proxy: first(["HTTPS_PROXY", "https_proxy"]),
            exceptions: first(["NO_PROXY", "no_proxy"]),
        }
    }

    /// Whether `HTTPS_PROXY` is set.
    pub fn has_proxy(&self) -> bool {
        !self.proxy.is_empty()
    }

    /// Connects to `host:port`, for TLS.
    ///
    /// # Errors
    /// The server or the proxy is unreachable, the proxy refuses the tunnel, or `HTTPS_PROXY` is invalid.
    pub async fn connect_to(&self, address: &str) -> io::Result<TcpStream> {
        let server = format!("https://{address}").parse();
        let server = server.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        self.connect(server).await.map(TokioIo::into_inner)
    }

    /// Returns a connector whose connections record in `progress` the time at which they last transferred data.
    pub fn metered(self, progress: Progress) -> BoxCloneService<Uri, TokioIo<MeteredStream>, io::Error> {
        BoxCloneService::new(self.map_response(move |stream| TokioIo::new(MeteredStream::new(stream.into_inner(), progress))))
    }

    async fn connect(&self, server: Uri) -> io::Result<TokioIo<TcpStream>> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(KEEPALIVE));
        tcp.set_connect_timeout(Some(CONNECT));
        let Some(proxy) = self.proxy_for(&server)? else {
            return tcp.oneshot(server).await.map_err(|error| io_cause(&error));
        };
        let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        let host = server.host().unwrap_or_default().to_owned();
        tunnel.oneshot(server).await.map_err(|error| {
            let (at, why) = (proxy.uri().authority().map_or("", |at| at.as_str()), Chain(&error));
            io::Error::other(format!(
                "the proxy {at} in HTTPS_PROXY made no connection ({why}); to connect directly, add {host} to NO_PROXY"
            ))
        })
    }

    /// Returns the proxy for `server`, or `None` for a direct connection.
    fn proxy_for(&self, server: &Uri) -> io::Result<Option<Intercept>> {
        let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback = host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        let exceptions = self.exceptions_for(server.port_u16().unwrap_or(443));
        if self.proxy.is_empty() || server.scheme() != Some(&Scheme::HTTPS) || is_loopback || exceptions.contains(&"*") {
            return Ok(None);
        }
        let matcher = |proxy: &str, exceptions: &str| Matcher::builder().https(proxy.to_owned()).no(exceptions.to_owned()).build();
        // The matcher silently ignores an invalid proxy URL. So first check `NO_PROXY` with a dummy proxy, and then check the real proxy
        // URL.
        if matcher("http://any", &exceptions.join(",")).intercept(server).is_none() {
            return Ok(None);
        }
        match matcher(&self.proxy, "").intercept(server) {
            Some(proxy) if proxy.uri().scheme() == Some(&Scheme::HTTP) => Ok(Some(proxy)),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("HTTPS_PROXY must have the form http://[user:password@]host:port; to connect directly, add {host} to NO_PROXY"),
            )),
        }
    }

    /// Returns the entries of `NO_PROXY` that apply to `port`, without their ports.
    fn exceptions_for(&self, port: u16) -> Vec<&str> {
        let entries = self.exceptions.split(',').map(str::trim);
        let entries = entries.map(|entry| entry.strip_prefix("*.").unwrap_or(entry));
        let hosts = entries.filter_map(|entry| match entry.rsplit_once(':') {
            Some((host, only)) if host.ends_with(']') || !host.contains(':') => (only.parse() == Ok(port)).then_some(host),
            _ => Some(entry),
        });
        hosts.map(|host| host.trim_matches(['[', ']'])).collect()
    }
}

/// Returns the I/O error behind hyper's error, which says only "tcp connect error".
fn io_cause(error: &(dyn std::error::Error + 'static)) -> io::Error {
    match error.source().and_then(|source| source.downcast_ref::<io::Error>()) {
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None => io::Error::other(Chain(error).to_string()),
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect(server).await })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    fn connector(proxy: &str, exceptions: &str) -> Connector {
        Connector {
            proxy: proxy.to_owned(),
            exceptions: exceptions.to_owned(),
        }
    }

    #[test]
    fn no_proxy_means_what_it_means_to_kubectl() {
        for (exceptions, server, is_proxied) in [
            ("", "https://global.example:5685", true),
            ("", "http://collector.example:4318", false),
            ("", "https://localhost:5682", false),
            ("", "https://127.0.100.1:5682", false),
            ("", "https://[::1]:5682", false),
            ("*", "https://10.0.0.1", false),
            ("a, Example", "https://global.example", false),
            (".example", "https://global.example", false),
            ("*.example", "https://global.example", false),
            ("ample", "https://global.example", true),
            ("10.0.0.0/8", "https://10.1.2.3:5682", false),
            ("10.0.0.0/8", "https://11.1.2.3:5682", true),
            ("fd00::/8", "https://[fd00::1]:5682", false),
            ("fd00::1", "https://[fd00::1]:5682", false),
            ("[fd00::1]:5682", "https://[fd00::1]:5682", false),
            ("global.example:443", "https://global.example", false),
            ("global.example:5682", "https://global.example:5685", true),
        ] {
            let proxy = connector("proxy.example:3128", exceptions).proxy_for(&server.parse().unwrap());
            assert_eq!(proxy.unwrap().is_some(), is_proxied, "{server} with NO_PROXY={exceptions}");
        }
    }

    #[test]
    fn an_unusable_proxy_is_an_error_that_keeps_the_password_secret() {
        let server = "https://global.example".parse().unwrap();
        for proxy in [
            "socks5://me:secret@proxy:1080",
            "https://me:secret@proxy",
            "http://me:se cret@proxy",
        ] {
            let error = connector(proxy, "").proxy_for(&server).unwrap_err().to_string();
            assert!(error.starts_with("HTTPS_PROXY must have") && !error.contains("cret"), "{error}");
            assert!(connector(proxy, "example").proxy_for(&server).unwrap().is_none());
        }
    }

    /// Connects through a proxy that answers with `status`. Returns the request that the proxy got, and the connection's first bytes.
    async fn through_a_proxy(status: &str) -> (String, io::Result<[u8; 4]>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connector = connector(&format!("http://me:s%40cret@{}", listener.local_addr().unwrap()), "");
        let proxy = async {
            let (mut stream, mut request) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
            while !request.ends_with("\r\n\r\n") {
                stream.read_line(&mut request).await.unwrap();
            }
            stream.write_all(format!("HTTP/1.1 {status}\r\n\r\n").as_bytes()).await.unwrap();
            if stream.read_exact(&mut [0; 4]).await.is_ok() {
                stream.write_all(b"pong").await.unwrap();
            }
            request
        };
        let client = async {
            let (mut stream, mut answer) = (connector.connect_to("global.invalid:443").await?, [0; 4]);
            stream.write_all(b"ping").await?;
            stream.read_exact(&mut answer).await.map(|_| answer)
        };
        tokio::join!(proxy, client)
    }

    #[tokio::test]
    async fn a_tunnel_carries_credentials_and_bytes_and_a_refusal_names_the_way_out() {
        let (request, answer) = through_a_proxy("200 OK").await;
        assert!(request.starts_with("CONNECT global.invalid:443 HTTP/1.1\r\n"), "{request}");
        assert!(request.contains("Proxy-Authorization: Basic bWU6c0BjcmV0\r\n"), "{request}");
        assert_eq!(&answer.unwrap(), b"pong");
        let error = through_a_proxy("407 Who?").await.1.unwrap_err().to_string();
        assert!(
            error.contains("authorization required") && error.contains("add global.invalid to NO_PROXY"),
            "{error}"
        );
        assert!(!error.contains("cret"), "{error}");
    }
}
