//! Compares a scripted call through the mesh with the direct one.
//!
//! Invariant: no row of the manual excuses a success with other bytes than the other side has sent, or with a cut upload.
use super::calls::{Ending, digest};
use super::manual::Manual;
use super::programs::{Client, Protocol, Server};
use super::script::{Framing, Round, Script, body};
use super::testbed::Route;

/// The number of cancelled calls from which a gateway may take a round for an attack.
const MANY_CANCELLATIONS: usize = 200;
/// The concurrent streams of one connection to a gateway. Further calls wait in the client.
const GATEWAY_STREAMS: usize = 100;

/// The results of one call at its client and at its server.
#[derive(Clone, Debug)]
pub(super) struct CallRecord {
    pub ending: Ending,
    /// The report of the server for each delivery of the request.
    pub received: Vec<String>,
}

/// The result of comparing one call.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Same,
    /// The row of the manual with this name explains the difference.
    Explained(&'static str),
    /// The client has taken something else for the server's response.
    OtherBytes,
    Wrong(String),
}

pub(super) fn compare(
    manual: &Manual,
    round: &Round,
    script: &Script,
    route: Route,
    direct: &CallRecord,
    meshed: &CallRecord,
) -> Comparison {
    let sent = || digest(&body(script.up.unwrap_or_default()));
    if let Some(other) = meshed
        .received
        .iter()
        .find(|received| received.contains(':') && **received != sent())
    {
        return Comparison::Wrong(format!("the server took {other} for the whole request"));
    }
    if promises_upload(script, &meshed.ending) && !meshed.received.contains(&sent()) {
        return Comparison::Wrong("a success, but the server has lost the upload".into());
    }
    if has_other_bytes(round, script, &direct.ending, &meshed.ending) {
        return Comparison::OtherBytes;
    }
    let differences = differences(round, script, direct, meshed);
    let explains = |row: &&str| differences.iter().all(|difference| manual.explains(row, route, difference));
    match rows(round, script, route, meshed).find(explains) {
        _ if differences.is_empty() => Comparison::Same,
        Some(row) => Comparison::Explained(row),
        None => Comparison::Wrong(differences.join("; ")),
    }
}

/// Whether the client has seen the success of a server that reads on. The server must then get the whole upload.
pub(super) fn promises_upload(script: &Script, ending: &Ending) -> bool {
    script.reads_on && matches!(ending, Ending::Response { status, .. } if *status == script.status)
}

fn has_other_bytes(round: &Round, script: &Script, direct: &Ending, meshed: &Ending) -> bool {
    let body_of = |ending: &Ending| match ending {
        Ending::Response { status, body, .. } if *status == script.status => Some(body.clone()),
        _ => None,
    };
    let Some(read) = body_of(meshed) else { return false };
    match (round.server, script.break_at) {
        (_, Some(_)) if script.reset && round.server != Server::Postgres => true,
        // These servers choose their own bytes.
        (Server::Postgres | Server::Redis, _) => body_of(direct).is_some_and(|sent| sent != read),
        (Server::Nginx, _) if script.early => body_of(direct).is_some_and(|sent| sent != read),
        (_, end) => read != digest(&body(end.unwrap_or(script.down))),
    }
}

/// Whether the application breaks its response off, and only a reset could tell that to the client or to the application's sidecar.
fn hides_break(round: &Round, script: &Script) -> bool {
    let relies_on_reset = match script.framing {
        // urllib's `read(n)` does not compare what it gets with the length.
        Framing::Length => round.client == Client::Python,
        Framing::Chunks => script.http_1_0,
        Framing::Close => script.reset,
    };
    round.server.protocol() == Protocol::Http && script.break_at.is_some() && relies_on_reset
}

/// Describes what is different through the mesh, in the words of the manual.
fn differences(round: &Round, script: &Script, direct: &CallRecord, meshed: &CallRecord) -> Vec<String> {
    let mut all = Vec::new();
    if meshed.received.len() > direct.received.len().max(1) {
        all.push(format!("the application gets the request {} times", meshed.received.len()));
    }
    // The time decides how a cancelled call ends. It also decides whether a direct client reads an early response before a reset.
    let is_cancelled = script.cancel.is_some() || [direct, meshed].iter().any(|call| has_foreign_deadline(round, call));
    let is_open = is_cancelled || (script.early && matches!(direct.ending, Ending::Error(_)));
    match (&direct.ending, &meshed.ending) {
        (_, Ending::Hang) => all.push("the call hangs".into()),
        _ if is_open => {}
        (Ending::Hang, _) => all.push("the direct call hangs".into()),
        (Ending::Error(_), Ending::Error(_)) => {}
        // A direct client can miss that the response is broken.
        (Ending::Response { .. }, Ending::Error(_)) if hides_break(round, script) => {}
        (Ending::Response { .. }, Ending::Error(_)) => all.push("the client reports an error".into()),
        (_, Ending::Response { status, .. }) if *status != script.status => all.push(format!("status {status}")),
        (Ending::Error(_), Ending::Response { .. }) => all.push("the client reports no error".into()),
        (Ending::Response { trailer, .. }, Ending::Response { trailer: other, .. }) => {
            all.extend((trailer != other).then(|| format!("trailer {other:?}")));
            all.extend((!script.reads_on && direct.received.first() != meshed.received.first()).then(|| "another request".into()));
        }
    }
    all
}

/// Whether a call has failed with a deadline of Go's HTTP client, which no proxy can cause. That client sometimes passes the error of a
/// cancelled call to the next call on its connection.
fn has_foreign_deadline(round: &Round, call: &CallRecord) -> bool {
    let is_go_http = round.client == Client::Go && round.server.protocol() == Protocol::Http;
    is_go_http && matches!(&call.ending, Ending::Error(text) if text.ends_with("context deadline exceeded"))
}

/// Yields the names of the manual's rows that are about what this call does.
fn rows(round: &Round, script: &Script, route: Route, meshed: &CallRecord) -> impl Iterator<Item = &'static str> {
    let is_http = round.server.protocol() == Protocol::Http;
    let cancellations = round.scripts.iter().filter(|script| script.cancel.is_some()).count();
    let has_uploads = round.scripts.iter().any(|script| script.up.is_some());
    let headers_wait = has_uploads || (route == Route::Gateway && round.scripts.len() > GATEWAY_STREAMS);
    let all = [
        (
            "the application closes its connection before its response is complete",
            is_http && script.break_at.is_some(),
        ),
        (
            "a refusal comes during an upload, and the client reads only after its upload",
            is_http && script.early && !script.reads_on && [Client::Python, Client::Java].contains(&round.client),
        ),
        (
            "a success comes during an upload, and the application closes without reading the rest",
            script.reads_on && meshed.received == ["idle"],
        ),
        (
            "a gRPC server ends a call before its client does, while a slow reader or a full connection holds its messages in a proxy",
            round.server.protocol() == Protocol::Grpc && script.early,
        ),
        // Source: <https://github.com/grpc/grpc/issues/19655>.
        (
            "a client cancels an HTTP/2 stream before it has sent the headers, as gRPC 1.51 for Python can during uploads, or beyond a gateway's 100 streams",
            round.client == Client::PythonGrpc && cancellations > 0 && headers_wait,
        ),
        (
            "a client cancels many streams of one HTTP/2 connection",
            round.server.protocol() == Protocol::Grpc && cancellations >= MANY_CANCELLATIONS,
        ),
    ];
    all.into_iter().filter_map(|(row, applies)| applies.then_some(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: &str = "the application closes its connection before its response is complete";

    fn response(status: u16, size: usize) -> CallRecord {
        let (body, trailer) = (digest(&body(size)), None);
        CallRecord {
            ending: Ending::Response { status, body, trailer },
            received: vec![digest(b"")],
        }
    }

    fn error() -> CallRecord {
        CallRecord {
            ending: Ending::Error("reset".into()),
            ..response(0, 0)
        }
    }

    fn round(server: Server) -> Round {
        Round {
            number: 0,
            client: Client::Go,
            server,
            scripts: Vec::new(),
        }
    }

    fn judge(page: &str, script: Script, direct: &CallRecord, meshed: &CallRecord) -> Comparison {
        let script = Script {
            status: 200,
            down: 9,
            ..script
        };
        compare(&Manual::parse(page), &round(Server::Go), &script, Route::OneZone, direct, meshed)
    }

    fn broken(framing: Framing, reset: bool) -> Script {
        Script {
            break_at: Some(5),
            framing,
            reset,
            ..Script::default()
        }
    }

    #[test]
    fn difference_is_accepted_only_if_documented_for_its_route() {
        let judge = |page: &str| judge(page, broken(Framing::Length, false), &error(), &response(503, 1));
        assert_eq!(judge(&format!("| {ROW} | status 503 |")), Comparison::Explained(ROW));
        for page in [
            format!("| {ROW} | status 502 |"),
            format!("\n## At a gateway\n| {ROW} | status 503 |"),
        ] {
            assert_eq!(judge(&page), Comparison::Wrong("status 503".into()));
        }
    }

    #[test]
    fn success_with_corrupted_bytes_is_never_accepted() {
        let page = format!("| {ROW} | a success with other bytes than the server sent; the client reports no error |");
        let cancelled = Script {
            cancel: Some(1),
            ..Script::default()
        };
        let short_request = CallRecord {
            received: vec![digest(b"a")],
            ..response(200, 9)
        };
        for (script, meshed) in [
            (Script::default(), response(200, 8)),
            (cancelled, response(200, 8)),
            (broken(Framing::Chunks, true), response(200, 5)),
            (broken(Framing::Close, true), response(200, 5)),
            (broken(Framing::Close, false), response(200, 4)),
        ] {
            assert_eq!(judge(&page, script, &response(200, 9), &meshed), Comparison::OtherBytes);
        }
        assert!(matches!(
            judge(&page, Script::default(), &response(200, 9), &short_request),
            Comparison::Wrong(_)
        ));
        assert_eq!(judge("", Script::default(), &response(200, 9), &response(200, 9)), Comparison::Same);
    }

    #[test]
    fn early_success_may_become_an_error_only_if_the_server_gave_up() {
        let row = "a success comes during an upload, and the application closes without reading the rest";
        let script = Script {
            reads_on: true,
            ..Script::default()
        };
        let judge = |ending: CallRecord, received: &str| {
            let meshed = CallRecord {
                received: vec![received.to_owned()],
                ..ending
            };
            let page = format!("| {row} | the client reports an error |");
            judge(&page, script.clone(), &response(200, 9), &meshed)
        };
        assert_eq!(judge(error(), "idle"), Comparison::Explained(row));
        assert!(matches!(judge(error(), "error"), Comparison::Wrong(_)));
        assert!(matches!(judge(response(200, 9), "idle"), Comparison::Wrong(_)));
    }

    #[test]
    fn early_success_needs_the_whole_upload() {
        let script = Script {
            up: Some(7),
            early: true,
            reads_on: true,
            ..Script::default()
        };
        let with = |received: &[&str]| CallRecord {
            received: received.iter().map(ToString::to_string).collect(),
            ..response(200, 9)
        };
        let whole = with(&[&digest(&body(7))]);
        // A direct client may stop its upload when it has the response.
        for direct in [&whole, &with(&["error"])] {
            assert_eq!(judge("", script.clone(), direct, &whole), Comparison::Same);
            for cut in [with(&["error"]), with(&[])] {
                assert!(matches!(judge("", script.clone(), direct, &cut), Comparison::Wrong(_)));
            }
        }
    }
}
