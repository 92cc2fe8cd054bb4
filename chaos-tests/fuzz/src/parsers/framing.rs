//! The fuzz target for the HTTP/1 framing of Envoy's module, which reads what applications send.
use ursa_fuzz::{FuzzCheckResult, FuzzTarget, ParseOutcome};
use ursa_module::framing::{Framing, MessageKind};

use super::same;

/// Returns the offsets at which messages end when the bytes come in pieces of this size, and the last state.
fn follow(kind: MessageKind, input: &[u8], size: usize) -> (Vec<usize>, Framing) {
    let (mut framing, mut ends, mut offset) = (Framing::new(kind), Vec::new(), 0);
    for mut piece in input.chunks(size) {
        while let Some(count) = framing.advance(piece) {
            (piece, offset) = (&piece[count..], offset + count);
            ends.push(offset);
        }
        offset += piece.len();
    }
    (ends, framing)
}

pub fn framing() -> FuzzTarget {
    let check = |input: &[u8]| -> FuzzCheckResult {
        let (mut states, mut is_complete) = (String::new(), false);
        for kind in [MessageKind::Request, MessageKind::Response, MessageKind::ResponseToHead] {
            let whole = follow(kind, input, usize::MAX);
            for size in [1, 7] {
                same("the framing of pieces", &whole, &follow(kind, input, size))?;
            }
            let (ends, last) = whole;
            is_complete |= ends.last() == Some(&input.len());
            states += &format!("{:?}", [ends.is_empty(), last.is_running(), last.is_opaque()]);
        }
        Ok(if is_complete {
            ParseOutcome::Accepted
        } else {
            ParseOutcome::refused(states)
        })
    };
    let seeds = [
        "POST / HTTP/1.1\r\ncontent-length: 2\r\n\r\nabGET / HTTP/1.1\r\nhost: a\r\n\r\n",
        "PUT / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n2;a=b\r\nab\r\n0\r\nx: 1\r\n\r\n",
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 202 Accepted\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nA\r\n0123456789\r\n0\r\n\r\n",
    ];
    FuzzTarget {
        seeds: seeds.map(Vec::from).into(),
        words: "content-length: transfer-encoding: chunked upgrade: HEAD CONNECT PRI 101 204 304 ffffffffffffffff",
        check: Box::new(check),
    }
}
