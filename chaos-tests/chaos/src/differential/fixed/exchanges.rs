//! The exchanges of HTTP/1 that are compared.

pub(super) const OK: &str = "HTTP/1.1 200 OK\ncontent-length: 2\n\nok";

/// A request and the application's response. In both, `\n` stands for CR LF.
#[derive(Clone)]
pub(super) struct Exchange {
    pub name: String,
    pub request: String,
    pub response: String,
    /// Whether the client closes its side of the connection after the request.
    pub half_closes: bool,
}

pub(super) fn exchange(name: &str, request: &str, response: &str) -> Exchange {
    Exchange {
        name: name.into(),
        request: request.replace('\n', "\r\n"),
        response: response.replace('\n', "\r\n"),
        half_closes: false,
    }
}

fn get(name: &str, headers: &str, response: &str) -> Exchange {
    exchange(name, &format!("GET / HTTP/1.1\nhost: a\n{headers}\n"), response)
}

fn request(name: &str, line: &str, rest: &str) -> Exchange {
    exchange(name, &format!("{line} HTTP/1.1\nhost: a\n{rest}"), OK)
}

fn methods_and_paths() -> Vec<Exchange> {
    let methods = [
        "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PROPFIND", "PURGE", "QUERY", "LIST", "BAN", "get",
    ];
    let methods = methods.map(|method| request(method, &format!("{method} /"), "content-type: a/b\ncontent-length: 1\n\nx"));
    let paths: [(&str, &[&str]); 4] = [
        ("a path with `.` or `..`", &["/a/./b", "/a/../b", "/a;b=c/..;/d"]),
        ("a path with `\\` or needless escapes", &["/a\\b", "/a%7Eb%41"]),
        ("a path with `%00`", &["/a%00"]),
        (
            "an unusual path",
            &["//a//b/", "/a%2Fb%5c", "/a%zz%", "/a?", "/a?b=/../&c=%20+[]{}|^\""],
        ),
    ];
    let paths = paths
        .into_iter()
        .flat_map(|(name, all)| all.iter().map(move |path| request(name, &format!("GET {path}"), "\n")));
    let others = [
        exchange("HEAD", "HEAD / HTTP/1.1\nhost: a\n\n", "HTTP/1.1 200 OK\ncontent-length: 9\n\n"),
        request("POST without a body or a length", "POST /", "\n"),
        request("`QUERY` without `Content-Type`", "QUERY /", "content-length: 0\n\n"),
        request("`OPTIONS *`", "OPTIONS *", "\n"),
        exchange("`CONNECT`", "CONNECT a:443 HTTP/1.1\nhost: a:443\n\n", OK),
        request("an absolute URL in the request line", "GET http://a/b", "\n"),
        request("a fragment (`#`) in the path", "GET /a#b", "\n"),
        request("unescaped UTF-8 in the path", "GET /\u{e9}", "\n"),
        request("unescaped UTF-8 in the query", "GET /?a=\u{e9}", "\n"),
        exchange("HTTP/1.0 without `Host`", "GET / HTTP/1.0\n\n", OK),
    ];
    methods.into_iter().chain(paths).chain(others).collect()
}

fn headers() -> Vec<Exchange> {
    let ok_with = |headers: &str| format!("HTTP/1.1 200 OK\n{headers}content-length: 0\n\n");
    let both = |name, headers: &str| get(name, headers, &ok_with(headers));
    let large = |kib: usize| format!("x-large: {}\n", "a".repeat(kib * 1024));
    vec![
        both(
            "ordinary headers",
            "x-empty: \nx-twice: 1\nx-twice: 2\nx-text: \u{e9}\nvia: 1.1 b\n",
        ),
        both("a header's name has `_`", "x_under: 1\n"),
        get(
            "headers of other proxies",
            "x-forwarded-for: 192.0.2.1\nx-forwarded-proto: https\nx-request-id: 7\n",
            OK,
        ),
        get(
            "the server's headers",
            "",
            &ok_with("server: own\ndate: today\nset-cookie: a=1\nset-cookie: b=2\n"),
        ),
        both("capital letters in a header's name", "X-Name: 1\n"),
        get("several `Cookie` headers", "cookie: a=1\ncookie: b=2\n", OK),
        get(
            "hop-by-hop headers",
            "connection: keep-alive, x-hop\nx-hop: 1\nkeep-alive: 5\nte: trailers\n",
            OK,
        ),
        get("Envoy's own request headers", "x-envoy-max-retries: 1\n", OK),
        get("the caller's identity in a header", "x-forwarded-client-cert: forged\n", OK),
        both("50 KiB of headers", &large(50)),
        get("70 KiB of request headers", &large(70), OK),
        get("90 KiB of response headers", "", &ok_with(&large(90))),
        get("a status with its own text", "", "HTTP/1.1 200 Fine\ncontent-length: 0\n\n"),
        get("status 204", "", "HTTP/1.1 204 No Content\n\n"),
        get("status 304", "", "HTTP/1.1 304 Not Modified\ncontent-length: 9\n\n"),
        get("status 500", "", "HTTP/1.1 500 Internal Server Error\ncontent-length: 0\n\n"),
        get(
            "status 503 for a GET",
            "",
            "HTTP/1.1 503 Service Unavailable\ncontent-length: 0\n\n",
        ),
    ]
}

fn bodies_and_upgrades() -> Vec<Exchange> {
    let chunks = "transfer-encoding: chunked\ntrailer: x-sum\n\n2\nab\n0\nx-sum: 1\n\n";
    let large = format!("content-length: {}\n\n{}", 4 << 20, "a".repeat(4 << 20));
    let post = |rest: &str| format!("POST / HTTP/1.1\nhost: a\n{rest}");
    let upgrade = |to: &str| format!("connection: upgrade\nupgrade: {to}\n");
    let switching = |to: &str| format!("HTTP/1.1 101 Switching Protocols\n{}\n", upgrade(to));
    let refusal = "HTTP/1.1 400 Bad Request\ncontent-length: 0\n\n";
    vec![
        exchange("trailers", &post(chunks), &format!("HTTP/1.1 200 OK\n{chunks}")),
        exchange("4 MiB each way", &post(&large), &format!("HTTP/1.1 200 OK\n{large}")),
        request(
            "both `Content-Length` and `Transfer-Encoding`",
            "POST /",
            &format!("content-length: 2\n{chunks}"),
        ),
        get(
            "a response that ends with its connection",
            "",
            "HTTP/1.1 200 OK\nconnection: close\n\nok",
        ),
        exchange(
            "`Expect: 100-continue`, which the application refuses",
            &post("expect: 100-continue\ncontent-length: 0\n\n"),
            refusal,
        ),
        get("status 102 before the response", "", &format!("HTTP/1.1 102 Processing\n\n{OK}")),
        get(
            "status 103 before the response",
            "",
            &format!("HTTP/1.1 103 Early Hints\nlink: </a>\n\n{OK}"),
        ),
        get("a WebSocket", &upgrade("websocket"), &switching("websocket")),
        get("status 400 for a WebSocket request", &upgrade("websocket"), refusal),
        get(
            "status 200 for a WebSocket request",
            &upgrade("websocket"),
            "HTTP/1.1 200 OK\ncontent-length: 0\n\n",
        ),
        get("an offered upgrade to `h2c` or TLS", &upgrade("h2c"), OK),
        get(
            "an upgrade to another protocol, such as `tcp` or `SPDY/3.1`",
            &upgrade("tcp"),
            &switching("tcp"),
        ),
        Exchange {
            half_closes: true,
            ..get("the client half-closes after its request", "", OK)
        },
    ]
}

pub(super) fn all() -> Vec<Exchange> {
    [methods_and_paths(), headers(), bodies_and_upgrades()].concat()
}
