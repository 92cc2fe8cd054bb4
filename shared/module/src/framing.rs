//! Finds where the HTTP/1 messages of one direction end. It validates nothing, because Envoy's codec reads the same bytes. After bytes that
//! it cannot follow, it finds no end any more. Source: RFC 9112, 6.3 and 7.1.
//!
//! No library fits: `httparse` reads only heads that are in one buffer, and hyper keeps its decoder of bodies private.

/// Bytes that are kept of a line. The headers that decide the framing are shorter.
const MAX_LINE: usize = 256;

/// The kind of the messages in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MessageKind {
    #[default]
    Request,
    Response,
    /// A response to a HEAD request, which has no body.
    ResponseToHead,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Part {
    /// Between two messages.
    #[default]
    Idle,
    StartLine,
    Headers,
    Counted(u64),
    ChunkSize,
    Chunk(u64),
    ChunkEnd,
    Trailers,
    /// A body that ends with the connection.
    UntilClose,
    /// The bytes are no HTTP/1.
    Opaque,
}

/// What the head of a message says about its framing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Head {
    status: u16,
    is_head_request: bool,
    is_upgrade: bool,
    is_chunked: bool,
    announces_close: bool,
    length: Option<u64>,
}

/// The position in the messages of one direction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Framing {
    kind: MessageKind,
    part: Part,
    head: Head,
    /// The start of a line whose end has not come yet.
    line: Vec<u8>,
}

impl Framing {
    pub fn new(kind: MessageKind) -> Self {
        Self { kind, ..Self::default() }
    }

    /// Whether a message has begun and not ended.
    pub fn is_running(&self) -> bool {
        !matches!(self.part, Part::Idle | Part::Opaque)
    }

    /// Whether the connection carries something else than HTTP/1, such as a WebSocket or HTTP/2.
    pub fn is_opaque(&self) -> bool {
        self.part == Part::Opaque
    }

    pub fn ends_with_connection(&self) -> bool {
        self.part == Part::UntilClose
    }

    /// Whether the last message has `Connection: close`.
    pub fn announces_close(&self) -> bool {
        self.head.announces_close
    }

    /// Returns the status of the last response, once it is known and not an interim one.
    pub fn status(&self) -> Option<u16> {
        Some(self.head.status).filter(|status| *status >= 200)
    }

    /// Returns the kind of the response to the last request.
    pub fn response_kind(&self) -> MessageKind {
        match self.head.is_head_request {
            true => MessageKind::ResponseToHead,
            false => MessageKind::Response,
        }
    }

    /// Follows `bytes` up to the end of a message, and returns how many belong to it. Returns `None` if no message ends in them.
    pub fn advance(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut rest = bytes;
        while !rest.is_empty() {
            match &mut self.part {
                Part::UntilClose | Part::Opaque => break,
                Part::Idle => self.part = Part::StartLine,
                Part::Counted(left) | Part::Chunk(left) => {
                    let taken = usize::try_from(*left).map_or(rest.len(), |left| left.min(rest.len()));
                    *left -= taken as u64;
                    rest = &rest[taken..];
                    self.part = match self.part {
                        Part::Counted(0) => Part::Idle,
                        Part::Chunk(0) => Part::ChunkEnd,
                        unfinished => unfinished,
                    };
                }
                Part::StartLine | Part::Headers | Part::ChunkSize | Part::ChunkEnd | Part::Trailers => self.take_line(&mut rest),
            }
            if self.part == Part::Idle {
                return Some(bytes.len() - rest.len());
            }
        }
        None
    }

    fn take_line(&mut self, rest: &mut &[u8]) {
        if self.part == Part::Headers && self.line.is_empty() {
            skip_other_headers(rest);
        }
        let piece;
        (piece, *rest) = rest.split_at(line_feed(rest).map_or(rest.len(), |end| end + 1));
        let kept = &piece[..piece.len().min(MAX_LINE - self.line.len())];
        let is_complete = piece.ends_with(b"\n");
        if is_complete && self.line.is_empty() {
            self.part = self.after_line(kept);
            return;
        }
        self.line.extend(kept);
        if is_complete {
            let line = std::mem::take(&mut self.line);
            self.part = self.after_line(&line);
        }
    }

    fn after_line(&mut self, line: &[u8]) -> Part {
        let is_empty = matches!(line, b"\r\n" | b"\n");
        let next = match self.part {
            Part::StartLine if is_empty => Some(Part::StartLine),
            Part::StartLine => self.start_line(line),
            Part::Headers if is_empty => Some(self.body()),
            Part::Headers => self.header(line),
            Part::ChunkSize => {
                let digits = line.split(|byte| *byte == b';').next().unwrap_or(line);
                number(digits, 16).map(|size| if size == 0 { Part::Trailers } else { Part::Chunk(size) })
            }
            Part::ChunkEnd => is_empty.then_some(Part::ChunkSize),
            Part::Trailers if is_empty => Some(Part::Idle),
            other => Some(other),
        };
        next.unwrap_or(Part::Opaque)
    }

    fn start_line(&mut self, line: &[u8]) -> Option<Part> {
        let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let first = words.next()?;
        self.head = Head::default();
        match (self.kind, first) {
            (MessageKind::Request, b"CONNECT" | b"PRI") => return None,
            (MessageKind::Request, method) => self.head.is_head_request = method == b"HEAD",
            (MessageKind::Response | MessageKind::ResponseToHead, _) => self.head.status = number(words.next()?, 10)?.try_into().ok()?,
        }
        Some(Part::Headers)
    }

    /// [`skip_other_headers`] must know the first letter of each name that this reads.
    fn header(&mut self, line: &[u8]) -> Option<Part> {
        let value_of = |name: &[u8]| {
            let (start, value) = line.split_at_checked(name.len())?;
            start.eq_ignore_ascii_case(name).then_some(value)
        };
        if let Some(value) = value_of(b"content-length:") {
            // A line without its end is too long, and has lost digits.
            self.head.length = Some(number(value.strip_suffix(b"\n")?, 10)?);
        } else if let Some(value) = value_of(b"transfer-encoding:") {
            self.head.is_chunked = value.trim_ascii().eq_ignore_ascii_case(b"chunked");
        } else if let Some(value) = value_of(b"connection:") {
            self.head.announces_close |= value
                .split(|byte| *byte == b',')
                .any(|word| word.trim_ascii().eq_ignore_ascii_case(b"close"));
        } else if value_of(b"upgrade:").is_some() {
            self.head.is_upgrade = true;
        }
        Some(Part::Headers)
    }

    fn body(&self) -> Part {
        let is_request = self.kind == MessageKind::Request;
        match self.head {
            Head { is_upgrade: true, .. } if is_request => Part::Opaque,
            Head { status: 101, .. } => Part::Opaque,
            Head { status: 100..200, .. } => Part::StartLine,
            Head { status: 204 | 304, .. } => Part::Idle,
            _ if self.kind == MessageKind::ResponseToHead => Part::Idle,
            Head { is_chunked: true, .. } => Part::ChunkSize,
            Head { length: Some(0), .. } => Part::Idle,
            Head { length: Some(length), .. } => Part::Counted(length),
            _ if is_request => Part::Idle,
            _ => Part::UntilClose,
        }
    }
}

/// Moves past the whole lines whose first letter shows that [`Framing::header`] ignores them, as it does most.
fn skip_other_headers(rest: &mut &[u8]) {
    while rest
        .first()
        .is_some_and(|first| !matches!(first.to_ascii_lowercase(), b'c' | b't' | b'u' | b'\r' | b'\n'))
        && let Some(end) = line_feed(rest)
    {
        *rest = &rest[end + 1..];
    }
}

/// Returns the position of the first line feed. The compiler tests each block at once, which for short lines is faster than `memchr`.
fn line_feed(bytes: &[u8]) -> Option<usize> {
    let (blocks, tail) = bytes.as_chunks::<16>();
    let lacks = |block: &&[u8; 16]| block.iter().fold(true, |lacks, byte| lacks & (*byte != b'\n'));
    let passed = blocks.iter().take_while(lacks).count();
    let in_block = |block: &[u8; 16]| u128::from_le_bytes(block.map(|byte| u8::from(byte == b'\n'))).trailing_zeros() as usize / 8;
    let within = blocks
        .get(passed)
        .map(in_block)
        .or_else(|| tail.iter().position(|byte| *byte == b'\n'));
    Some(16 * passed + within?)
}

pub(crate) fn number(digits: &[u8], radix: u32) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(digits.trim_ascii()).ok()?, radix).ok()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    /// Returns the offsets at which messages end, when the bytes come in pieces of this size.
    fn ends(kind: MessageKind, bytes: &[u8], size: usize) -> Vec<usize> {
        let (mut framing, mut found, mut offset) = (Framing::new(kind), Vec::new(), 0);
        for mut piece in bytes.chunks(size) {
            while let Some(count) = framing.advance(piece) {
                (piece, offset) = (&piece[count..], offset + count);
                found.push(offset);
            }
            offset += piece.len();
        }
        found
    }

    #[test]
    fn message_ends_where_the_rfc_says() {
        use MessageKind::{Request, Response, ResponseToHead};
        let long = format!("GET /{0} HTTP/1.1\r\nx: {0}\r\n\r\n|", "a".repeat(5000));
        let zeros = format!("HTTP/1.1 200 OK\r\ncontent-length: {}1\r\n\r\na", "0".repeat(300));
        // `|` marks an end.
        for (kind, text) in [
            (
                Request,
                "GET / HTTP/1.1\r\nhost: a\r\n\r\n|POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\nab|",
            ),
            (
                Request,
                "POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\nA\r\n0\r\n\r\n56789\r\n0\r\nx: 1\r\n\r\n|",
            ),
            (Request, "POST / HTTP/1.1\r\nx-content-length: 2\r\nx: upgrade: a\r\n\r\n|"),
            (Request, &long),
            (Request, "GET / HTTP/1.1\r\nupgrade: websocket\r\n\r\nGET / HTTP/1.1\r\n\r\n"),
            (Request, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
            (
                Response,
                "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 202\r\nupgrade: h2\r\ncontent-length:\t0 \r\n\r\n|",
            ),
            (Response, "\r\nHTTP/1.0 200 OK\nCONTENT-LENGTH:1\n\na|"),
            (Response, "HTTP/1.1 204 No Content\r\ncontent-length: 9\r\n\r\n|"),
            (
                Response,
                "HTTP/1.1 200 OK\r\ncontent-length: 1\r\nTransfer-Encoding: Chunked\r\n\r\n1 ;a=b\r\na\r\n0\r\n\r\n|",
            ),
            (Response, "HTTP/1.1 200 OK\r\n\r\n0\r\n\r\n"),
            (Response, "HTTP/1.1 200 OK\r\ncontent-length: 99999999999999999999\r\n\r\n"),
            (Response, &zeros),
            (ResponseToHead, "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n|"),
        ] {
            let wanted = Vec::from_iter(text.match_indices('|').enumerate().map(|(earlier, (at, _))| at - earlier));
            for size in [1, 7, usize::MAX] {
                assert_eq!(ends(kind, text.replace('|', "").as_bytes(), size), wanted, "{text:?} by {size}");
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 300, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn content_never_moves_an_end(bodies in vec((vec("[0-9\r\n:a-f]{1,40}", 0..4), any::<bool>()), 1..4), size in 1..99_usize) {
            let (mut text, mut wanted) = (String::new(), Vec::new());
            for (pieces, is_chunked) in bodies {
                let chunks: String = pieces.iter().map(|piece| format!("{:x}\r\n{piece}\r\n", piece.len())).collect();
                text += &match is_chunked {
                    true => format!("PUT / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n{chunks}0\r\n\r\n"),
                    false => format!("PUT / HTTP/1.1\r\ncontent-length: {}\r\n\r\n{chunks}", chunks.len()),
                };
                wanted.push(text.len());
            }
            prop_assert_eq!(ends(MessageKind::Request, text.as_bytes(), size), wanted);
        }
    }
}
