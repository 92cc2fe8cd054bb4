//! Connections to servers that may be outside of the company's network: TCP, through the proxy in `HTTPS_PROXY` unless `NO_PROXY` names the server.
//!
//! The two variables have the same meaning as in Go programs such as kubectl and Helm
//! (<https://pkg.go.dev/golang.org/x/net/http/httpproxy>): the upper-case name takes precedence over the lower-case one, loopback addresses
//! are never proxied, and an entry of `NO_PROXY` may have a port. TLS runs end to end, inside a `CONNECT` tunnel.
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Once;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::uri::Scheme;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tower::{Service, ServiceExt, util::BoxCloneService};
use tracing::warn;

use crate::RedactedValue;
use crate::error::ErrorChain;
use crate::lease::within;
use crate::progress::{MeteredStream, TransferProgress};

mod addresses;

/// Timeout for opening a connection, after the lookup of the host name.
const CONNECT: Duration = Duration::from_secs(10);

/// An HTTP/1.1 client for requests with bodies of type `B`. Create it with [`client`].
pub type OutboundHttpClient<B> = hyper_util::client::legacy::Client<HttpsConnector<TcpConnector>, B>;

/// Creates a client for `https://` and `http://` addresses. `trust` decides which certificates it accepts. It sends `http://` requests directly.
pub fn client<B>(mut trust: ClientConfig) -> OutboundHttpClient<B>
where
    B: hyper::body::Body + Send,
    B::Data: Send,
{
    // The builder sets the ALPN protocols itself, and rejects a TLS configuration that already has some.
    trust.alpn_protocols.clear();
    let builder = HttpsConnectorBuilder::new().with_tls_config(trust).https_or_http().enable_http1();
    hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build(builder.wrap_connector(TcpConnector::from_environment()))
}

/// Converts the request headers of a configuration.
///
/// # Errors
/// A name or a value is invalid. The message never quotes a value.
pub fn headers(configured: &BTreeMap<String, RedactedValue<String>>) -> Result<HeaderMap, String> {
    let header = |(name, value): (&String, &RedactedValue<String>)| {
        let parsed = name
            .parse::<HeaderName>()
            .ok()
            .zip(HeaderValue::from_bytes(value.expose().trim().as_bytes()).ok());
        parsed.ok_or_else(|| format!("the name or the value of {name:?} has characters that no HTTP header may have"))
    };
    configured.iter().map(header).collect()
}

/// Opens TCP connections, directly or through a proxy. hyper and tonic use it as a connector.
#[derive(Clone)]
pub struct TcpConnector {
    /// The value of `HTTPS_PROXY`. It may hold a password, so it is never printed.
    proxy: String,
    /// The value of `NO_PROXY`.
    exceptions: String,
}

impl std::fmt::Debug for TcpConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TcpConnector").finish_non_exhaustive()
    }
}

impl TcpConnector {
    /// Reads `HTTPS_PROXY` and `NO_PROXY`, or their lower-case forms. The first call logs an entry of `NO_PROXY` that can match nothing.
    pub fn from_environment() -> Self {
        let first = |names: [&str; 2]| {
            let values = names.into_iter().filter_map(std::env::var_os);
            let mut values = values.map(|value| value.to_string_lossy().trim().to_owned());
            values.find(|value| !value.is_empty()).unwrap_or_default()
        };
        let connector = Self {
            proxy: first(["HTTPS_PROXY", "https_proxy"]),
            exceptions: first(["NO_PROXY", "no_proxy"]),
        };
        if let Some(problem) = connector.invalid_exception().filter(|_| connector.has_proxy()) {
            static LOGGED: Once = Once::new();
            LOGGED.call_once(|| warn!("{problem}"));
        }
        connector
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
        self.connect_in_turn(address, 0, CONNECT).await
    }

    /// Connects to `host:port`, for TLS. If the host has several addresses, `turn` is a counter that selects the one to try first.
    /// `timeout` begins after the lookup of the name, which takes seconds if the first nameserver is down.
    ///
    /// # Errors
    /// The server or the proxy is unreachable, the proxy refuses the tunnel, or `HTTPS_PROXY` is invalid.
    pub async fn connect_in_turn(&self, address: &str, turn: usize, timeout: Duration) -> io::Result<TcpStream> {
        let server = format!("https://{address}").parse();
        let server = server.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        self.connect(server, turn, timeout).await.map(TokioIo::into_inner)
    }

    /// Returns a connector whose connections record in `progress` the time at which they last transferred data.
    pub fn metered(self, progress: TransferProgress) -> BoxCloneService<Uri, TokioIo<MeteredStream>, io::Error> {
        BoxCloneService::new(self.map_response(move |stream| TokioIo::new(MeteredStream::new(stream.into_inner(), progress))))
    }

    async fn connect(&self, server: Uri, turn: usize, timeout: Duration) -> io::Result<TokioIo<TcpStream>> {
        let timed_out = |expired| io::Error::new(io::ErrorKind::TimedOut, expired);
        let Some(proxy) = self.proxy_for(&server)? else {
            let addresses = addresses::resolve(&server, turn).await?;
            return within(timeout, addresses::connect(addresses)).await.map_err(timed_out)?;
        };
        let host = server.host().unwrap_or_default().to_owned();
        let through_proxy = async {
            let addresses = addresses::resolve(proxy.uri(), turn).await?;
            let tcp = tower::service_fn(move |_: Uri| addresses::connect(addresses.clone()));
            let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
            if let Some(credentials) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(credentials.clone());
            }
            let answer = within(timeout, tunnel.oneshot(server)).await.map_err(timed_out)?;
            answer.map_err(|error| io::Error::other(ErrorChain(&error).to_string()))
        };
        through_proxy.await.map_err(|why| {
            let (at, advice) = (proxy.uri().authority().map_or("", |at| at.as_str()), self.advice(&host));
            io::Error::other(format!("the proxy {at} in HTTPS_PROXY made no connection ({why}); {advice}"))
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
        let matcher = |proxy: &str, exceptions: &str| Matcher::builder().https(proxy.to_owned()).no(exceptions.to_owned()).build_lossy();
        // The matcher silently ignores an invalid proxy URL. So first check `NO_PROXY` with a dummy proxy, and then check the real proxy
        // URL.
        if matcher("http://any", &exceptions.join(",")).intercept(server).is_none() {
            return Ok(None);
        }
        match proxy_url(&self.proxy).and_then(|url| matcher(&url, "").intercept(server)) {
            Some(proxy) => Ok(Some(proxy)),
            None => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!(
                    "HTTPS_PROXY must have the form http://[user:password@]host:port; {}",
                    self.advice(host)
                ),
            )),
        }
    }

    /// Tells the user how to reach `host` without the proxy.
    fn advice(&self, host: &str) -> String {
        let problem = self.invalid_exception().map(|problem| format!("; {problem}"));
        format!("to connect directly, add {host} to NO_PROXY{}", problem.unwrap_or_default())
    }

    /// Describes the first entry of `NO_PROXY` that can match no server.
    fn invalid_exception(&self) -> Option<String> {
        // Look only after the last `@`, because somebody may have pasted a URL with a password, which may contain commas.
        let (shown, has_credentials) = match self.exceptions.rsplit_once('@') {
            Some((_, rest)) => (rest, true),
            None => (self.exceptions.as_str(), false),
        };
        let mut entries = shown.split(',').map(str::trim);
        let entry = entries.find(|entry| has_credentials || !(entry.is_empty() || is_exception(entry)))?;
        let entry = if has_credentials {
            format!("***@{entry}")
        } else {
            entry.to_owned()
        };
        Some(format!(
            "the entry {entry:?} of NO_PROXY matches nothing: write host names, addresses or ranges such as 10.0.0.0/8, with commas between them"
        ))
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

/// Rewrites the value of `HTTPS_PROXY` as a URL that hyper-util reads correctly. Returns `None` if the value names no `http://` proxy.
///
/// The credentials end at the last `@`, as in Go's `net/url`. hyper-util 0.1.21 (`client/proxy/matcher.rs`) ends them at the first `@`, and
/// URLs end their host at `/`, `?` or `#`. So these characters are percent-encoded here, or a part of the password would become the host.
fn proxy_url(value: &str) -> Option<String> {
    let rest = match value.split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest,
        Some(_) => return None,
        None => value,
    };
    let encoded = |text: &str| -> String {
        let byte = |byte: u8| match byte.is_ascii_alphanumeric() || byte == b'%' {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        text.bytes().map(byte).collect()
    };
    let (credentials, address) = match rest.rsplit_once('@') {
        Some((credentials, address)) => {
            let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
            (format!("{}:{}@", encoded(user), encoded(password)), address)
        }
        None => (String::new(), rest),
    };
    let address = address.split_once('/').map_or(address, |(address, _)| address);
    is_host_and_port(address).then(|| format!("http://{credentials}{address}"))
}

/// Whether `text` is a host name or an IP address, with an optional port. An IPv6 address must be in brackets.
fn is_host_and_port(text: &str) -> bool {
    let host = match text.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => text,
    };
    if let Some(address) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        return address.parse::<IpAddr>().is_ok();
    }
    if host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return host.parse::<IpAddr>().is_ok();
    }
    host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// Whether `entry` has a form that `NO_PROXY` supports.
fn is_exception(entry: &str) -> bool {
    if let Some((address, bits)) = entry.split_once('/') {
        let range = address.parse::<IpAddr>().ok().zip(bits.parse::<u8>().ok());
        return range.is_some_and(|(address, bits)| bits <= if address.is_ipv4() { 32 } else { 128 });
    }
    entry == "*" || entry.parse::<IpAddr>().is_ok() || is_host_and_port(entry.strip_prefix("*.").unwrap_or(entry))
}

impl Service<Uri> for TcpConnector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect(server, 0, CONNECT).await })
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine, engine::general_purpose::STANDARD};
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    fn connector(proxy: &str, exceptions: &str) -> TcpConnector {
        TcpConnector {
            proxy: proxy.to_owned(),
            exceptions: exceptions.to_owned(),
        }
    }

    #[test]
    fn header_value_may_have_any_letter_but_no_line_break() {
        let of = |value: &str| headers(&serde_json::from_value(serde_json::json!({"x-team": value})).unwrap());
        assert_eq!(of("Zürich").unwrap()["x-team"].as_bytes(), "Zürich".as_bytes());
        assert!(of("a\nb").is_err());
    }

    #[test]
    fn no_proxy_variable_is_interpreted_like_kubectl_does() {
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
    fn unusable_proxy_is_an_error_that_keeps_the_password_secret() {
        let server = "https://global.example".parse().unwrap();
        for proxy in [
            "socks5://me:secret@proxy:1080",
            "https://me:secret@proxy",
            "http://me:secret",
            "http://me:secret/more",
            "http://me:secret%40proxy:3128",
            "http://me:secret@",
            "http://proxy:3128@me:secret",
            "\"http://me:secret@proxy:3128\"",
        ] {
            let error = connector(proxy, "").proxy_for(&server).unwrap_err().to_string();
            assert!(error.starts_with("HTTPS_PROXY must have") && !error.contains("cret"), "{error}");
            assert!(connector(proxy, "example").proxy_for(&server).unwrap().is_none());
        }
    }

    #[test]
    fn password_ends_at_the_last_at_sign() {
        let server = "https://global.example".parse().unwrap();
        let plain = [
            "p@ss",
            "@@",
            "p#s",
            "pa/ss",
            "1/2",
            "p?s",
            "p s",
            "a:b:c:d:e:f:g:h:i:j",
            "[p]",
            "pä\\ß",
            "100%",
        ];
        for (written, meant) in plain.map(|password| (password, password)).into_iter().chain([("p%40ss", "p@ss")]) {
            for (scheme, address, end) in [
                ("http://", "proxy:3128", ""),
                ("HTTP://", "[fd00::1]:3128", "/"),
                ("", "10.0.0.1", ""),
            ] {
                let value = format!("{scheme}jo@corp:{written}@{address}{end}");
                let proxy = connector(&value, "").proxy_for(&server).unwrap().unwrap();
                assert_eq!(proxy.uri().authority().unwrap().as_str(), address, "{value}");
                let header = format!("Basic {}", STANDARD.encode(format!("jo@corp:{meant}")));
                assert_eq!(proxy.basic_auth().unwrap().to_str().unwrap(), header, "{value}");
            }
        }
    }

    #[test]
    fn entry_of_no_proxy_that_matches_nothing_is_named() {
        let valid = "*, a,.b,*.c.d,e_f:443,,10.0.0.1,10.0.0.1:80,10.0.0.0/8,::1,[::1]:80,fd00::/8,";
        assert_eq!(connector("proxy", valid).invalid_exception(), None);
        let server = "https://global.example".parse().unwrap();
        for entry in [
            "a b",
            "a;b",
            "a\nb",
            "\"a",
            "10.*",
            "10.0.",
            "https://a",
            "10.0.0.0/33",
            "a:port",
            "<local>",
        ] {
            let error = connector("socks5://proxy", &format!("a,{entry},b")).proxy_for(&server).unwrap_err();
            assert!(error.to_string().contains(&format!("the entry {entry:?} of NO_PROXY")), "{error}");
        }
        let problem = connector("proxy", "a,http://me:secret,secret@b,c").invalid_exception().unwrap();
        assert!(problem.contains("\"***@b\"") && !problem.contains("secret"), "{problem}");
    }

    /// Connects through a proxy that answers with `status`. Returns the request that the proxy got, and the connection's first bytes.
    async fn through_a_proxy(status: &str) -> (String, io::Result<[u8; 4]>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connector = connector(&format!("http://me:s@cret@{}", listener.local_addr().unwrap()), "");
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
    async fn connect_tunnel_sends_credentials_and_explains_a_rejection() {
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
