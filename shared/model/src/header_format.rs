//! Checks whether Envoy accepts a header value as it is.
//!
//! Envoy substitutes `%COMMAND%`, `%COMMAND(argument)%` and `%COMMAND(argument):length%`, and reads `%%` as a percent sign. Any other percent sign makes Envoy
//! reject the whole route configuration. Users also write literal values such as `100%`, so these must be escaped.
//!
//! Source: Envoy, "Access log command operators". A test with a real Envoy 1.40 checks which commands work in a header. Access logs accept the same commands.

use serde_json::Value;

/// Envoy's format commands that take no argument, such as `%PROTOCOL%`.
pub const PLAIN_COMMANDS: &[&str] = &[
    "ACCESS_LOG_TYPE",
    "BYTES_RECEIVED",
    "BYTES_RETRANSMITTED",
    "BYTES_SENT",
    "CONNECTION_ID",
    "CONNECTION_TERMINATION_DETAILS",
    "CUSTOM_FLAGS",
    "DOWNSTREAM_CX_RTT",
    "DOWNSTREAM_DECOMPRESSED_HEADER_BYTES_RECEIVED",
    "DOWNSTREAM_DECOMPRESSED_HEADER_BYTES_SENT",
    "DOWNSTREAM_DETECTED_CLOSE_TYPE",
    "DOWNSTREAM_DIRECT_LOCAL_ADDRESS",
    "DOWNSTREAM_DIRECT_LOCAL_ADDRESS_ENDPOINT_ID",
    "DOWNSTREAM_DIRECT_LOCAL_ADDRESS_WITHOUT_PORT",
    "DOWNSTREAM_DIRECT_LOCAL_PORT",
    "DOWNSTREAM_DIRECT_REMOTE_ADDRESS",
    "DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT",
    "DOWNSTREAM_DIRECT_REMOTE_PORT",
    "DOWNSTREAM_HANDSHAKE_DURATION",
    "DOWNSTREAM_HEADER_BYTES_RECEIVED",
    "DOWNSTREAM_HEADER_BYTES_SENT",
    "DOWNSTREAM_LOCAL_ADDRESS",
    "DOWNSTREAM_LOCAL_ADDRESS_ENDPOINT_ID",
    "DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT",
    "DOWNSTREAM_LOCAL_CLOSE_REASON",
    "DOWNSTREAM_LOCAL_DNS_SAN",
    "DOWNSTREAM_LOCAL_EMAIL_SAN",
    "DOWNSTREAM_LOCAL_IP_SAN",
    "DOWNSTREAM_LOCAL_OTHERNAME_SAN",
    "DOWNSTREAM_LOCAL_PORT",
    "DOWNSTREAM_LOCAL_SUBJECT",
    "DOWNSTREAM_LOCAL_URI_SAN",
    "DOWNSTREAM_PEER_CERT",
    "DOWNSTREAM_PEER_CERT_V_END",
    "DOWNSTREAM_PEER_CERT_V_START",
    "DOWNSTREAM_PEER_CHAIN_FINGERPRINTS_1",
    "DOWNSTREAM_PEER_CHAIN_FINGERPRINTS_256",
    "DOWNSTREAM_PEER_CHAIN_SERIALS",
    "DOWNSTREAM_PEER_DNS_SAN",
    "DOWNSTREAM_PEER_EMAIL_SAN",
    "DOWNSTREAM_PEER_FINGERPRINT_1",
    "DOWNSTREAM_PEER_FINGERPRINT_256",
    "DOWNSTREAM_PEER_IP_SAN",
    "DOWNSTREAM_PEER_ISSUER",
    "DOWNSTREAM_PEER_ISSUER_FINGERPRINT_256",
    "DOWNSTREAM_PEER_ISSUER_SERIAL",
    "DOWNSTREAM_PEER_OTHERNAME_SAN",
    "DOWNSTREAM_PEER_SERIAL",
    "DOWNSTREAM_PEER_SUBJECT",
    "DOWNSTREAM_PEER_URI_SAN",
    "DOWNSTREAM_REMOTE_ADDRESS",
    "DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT",
    "DOWNSTREAM_REMOTE_PORT",
    "DOWNSTREAM_TLS_CIPHER",
    "DOWNSTREAM_TLS_GROUP",
    "DOWNSTREAM_TLS_SESSION_ID",
    "DOWNSTREAM_TLS_VERSION",
    "DOWNSTREAM_TRANSPORT_FAILURE_REASON",
    "DOWNSTREAM_WIRE_BYTES_RECEIVED",
    "DOWNSTREAM_WIRE_BYTES_SENT",
    "DURATION",
    "EMIT_TIME",
    "EMIT_TIME_LOCAL",
    "FILTER_CHAIN_NAME",
    "GRPC_STATUS",
    "GRPC_STATUS_NUMBER",
    "HOSTNAME",
    "LISTENER_NAME",
    "LOCAL_REPLY_BODY",
    "PACKETS_RETRANSMITTED",
    "PATH",
    "PROTOCOL",
    "QUERY_PARAMS",
    "REQUESTED_SERVER_NAME",
    "REQUEST_DURATION",
    "REQUEST_HEADERS_BYTES",
    "REQUEST_TX_DURATION",
    "RESPONSE_CODE",
    "RESPONSE_CODE_DETAILS",
    "RESPONSE_DURATION",
    "RESPONSE_FLAGS",
    "RESPONSE_FLAGS_LONG",
    "RESPONSE_HEADERS_BYTES",
    "RESPONSE_TRAILERS_BYTES",
    "RESPONSE_TX_DURATION",
    "ROUNDTRIP_DURATION",
    "ROUTE_NAME",
    "ROUTE_RESOLUTION_COUNT",
    "ROUTE_RESOLUTION_TIME_US",
    "SPAN_ID",
    "START_TIME_LOCAL",
    "STREAM_ID",
    "TLS_JA3_FINGERPRINT",
    "TLS_JA4_FINGERPRINT",
    "TRACE_ID",
    "UNIQUE_ID",
    "UPSTREAM_CLUSTER",
    "UPSTREAM_CLUSTER_RAW",
    "UPSTREAM_CONNECTION_ID",
    "UPSTREAM_CONNECTION_IDS_ATTEMPTED",
    "UPSTREAM_CONNECTION_POOL_READY_DURATION",
    "UPSTREAM_DECOMPRESSED_HEADER_BYTES_RECEIVED",
    "UPSTREAM_DECOMPRESSED_HEADER_BYTES_SENT",
    "UPSTREAM_DETECTED_CLOSE_TYPE",
    "UPSTREAM_HEADER_BYTES_RECEIVED",
    "UPSTREAM_HEADER_BYTES_SENT",
    "UPSTREAM_HOST",
    "UPSTREAM_HOSTS_ATTEMPTED",
    "UPSTREAM_HOSTS_ATTEMPTED_WITHOUT_PORT",
    "UPSTREAM_HOST_NAME",
    "UPSTREAM_HOST_NAMES_ATTEMPTED",
    "UPSTREAM_HOST_NAMES_ATTEMPTED_WITHOUT_PORT",
    "UPSTREAM_HOST_NAME_WITHOUT_PORT",
    "UPSTREAM_LOCAL_ADDRESS",
    "UPSTREAM_LOCAL_ADDRESS_WITHOUT_PORT",
    "UPSTREAM_LOCAL_CLOSE_REASON",
    "UPSTREAM_LOCAL_DNS_SAN",
    "UPSTREAM_LOCAL_IP_SAN",
    "UPSTREAM_LOCAL_PORT",
    "UPSTREAM_LOCAL_URI_SAN",
    "UPSTREAM_PEER_CERT",
    "UPSTREAM_PEER_CERT_V_END",
    "UPSTREAM_PEER_CERT_V_START",
    "UPSTREAM_PEER_DNS_SAN",
    "UPSTREAM_PEER_IP_SAN",
    "UPSTREAM_PEER_ISSUER",
    "UPSTREAM_PEER_SUBJECT",
    "UPSTREAM_PEER_URI_SAN",
    "UPSTREAM_PROTOCOL",
    "UPSTREAM_REMOTE_ADDRESS",
    "UPSTREAM_REMOTE_ADDRESS_ENDPOINT_ID",
    "UPSTREAM_REMOTE_ADDRESS_WITHOUT_PORT",
    "UPSTREAM_REMOTE_PORT",
    "UPSTREAM_REQUEST_ATTEMPT_COUNT",
    "UPSTREAM_SERVER_NAME",
    "UPSTREAM_TLS_CIPHER",
    "UPSTREAM_TLS_GROUP",
    "UPSTREAM_TLS_SESSION_ID",
    "UPSTREAM_TLS_VERSION",
    "UPSTREAM_TRANSPORT_FAILURE_REASON",
    "UPSTREAM_WIRE_BYTES_RECEIVED",
    "UPSTREAM_WIRE_BYTES_SENT",
    "VIRTUAL_CLUSTER_NAME",
];

/// Commands whose argument is a header name, optionally with a fallback header: `a?b`.
const HEADER_COMMANDS: &[&str] = &[
    "REQ",
    "RESP",
    "TRAILER",
    "REQUEST_HEADER",
    "RESPONSE_HEADER",
    "RESPONSE_TRAILER",
    "STREAM_INFO_REQ",
];

/// Commands whose argument is a path of names, `a:b`.
const METADATA_COMMANDS: &[&str] = &["DYNAMIC_METADATA", "CLUSTER_METADATA", "UPSTREAM_METADATA"];

/// The values that the first part of `METADATA`'s argument may have. A path of names follows it.
const METADATA_SOURCES: &[&str] = &[
    "DYNAMIC",
    "CLUSTER",
    "ROUTE",
    "UPSTREAM_HOST",
    "LISTENER",
    "LISTENER_FILTER_CHAIN",
    "VIRTUAL_HOST",
];

/// Commands whose optional argument is the length of a network prefix, to which Envoy shortens the address.
const MASKED_ADDRESSES: &[&str] = &[
    "DOWNSTREAM_DIRECT_LOCAL_ADDRESS_WITHOUT_PORT",
    "DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT",
    "DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT",
    "DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT",
    "UPSTREAM_LOCAL_ADDRESS_WITHOUT_PORT",
    "UPSTREAM_REMOTE_ADDRESS_WITHOUT_PORT",
];

/// Commands whose optional argument consists of keywords, `A:B`. Each command has a list of the allowed keywords for each position.
pub const KEYWORD_COMMANDS: &[(&str, &[&[&str]])] = &[
    ("GRPC_STATUS", &[&["CAMEL_STRING", "SNAKE_STRING", "NUMBER"]]),
    ("PATH", &[&["WQ", "NQ"], &["ORIG", "PATH", "ORIG_OR_PATH"]]),
    ("QUERY_PARAMS", &[&["ORIG", "DECODED"]]),
    ("RESPONSE_CODE_DETAILS", &[&["ALLOW_WHITESPACES"]]),
    (
        "REQUESTED_SERVER_NAME",
        &[&["SNI_ONLY", "SNI_FIRST", "HOST_FIRST"], &["ORIG", "HOST", "ORIG_OR_HOST"]],
    ),
];

/// Commands whose optional argument is a time format.
const TIME_COMMANDS: &[&str] = &[
    "START_TIME",
    "START_TIME_LOCAL",
    "EMIT_TIME",
    "EMIT_TIME_LOCAL",
    "DOWNSTREAM_PEER_CERT_V_END",
    "DOWNSTREAM_PEER_CERT_V_START",
    "UPSTREAM_PEER_CERT_V_END",
    "UPSTREAM_PEER_CERT_V_START",
];

/// Envoy's format commands that take an argument other than a header name, a metadata path or a time format.
const OTHERS: &[&str] = &[
    "ENVIRONMENT",
    "QUERY_PARAM",
    "FILTER_STATE",
    "UPSTREAM_FILTER_STATE",
    "COMMON_DURATION",
    "METADATA",
    "CEL",
    "TYPED_CEL",
    "COALESCE",
];

/// The points in time between which `COMMON_DURATION` measures.
pub const TIME_POINTS: &[&str] = &[
    "DS_CX_BEG",
    "DS_CX_END",
    "DS_HS_BEG",
    "DS_HS_END",
    "DS_RX_BEG",
    "DS_RX_HDR_END",
    "DS_RX_END",
    "US_CX_BEG",
    "US_CX_END",
    "US_HS_END",
    "US_TX_BEG",
    "US_TX_END",
    "US_RX_BEG",
    "US_RX_BODY_BEG",
    "US_RX_END",
    "DS_TX_BEG",
    "DS_TX_END",
];

/// Maximum length of a command's argument. Without a limit, a text with many opening parentheses would take quadratic time.
const MAX_ARGUMENT: usize = 1_024;

/// How the percent signs in a header value must be treated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeaderValueSyntax<'a> {
    /// All percent signs, if any, belong to commands or `%%`. Envoy accepts the value as it is.
    Formatted,
    /// The percent signs are literal, and must be doubled for Envoy.
    Literal,
    /// The value contains a command that Envoy does not know.
    Unknown(&'a str),
}

/// Classifies a header value.
pub fn read(value: &str) -> HeaderValueSyntax<'_> {
    let mut rest = value;
    let mut unknown = None;
    while let Some(at) = rest.find('%') {
        let from = &rest[at..];
        if let Some(after) = from.strip_prefix("%%") {
            rest = after;
            continue;
        }
        let Some((command, after)) = Command::parse(&from[1..]) else {
            return HeaderValueSyntax::Literal;
        };
        if !command.is_known() {
            unknown = unknown.or_else(|| from.get(..from.len() - after.len()));
        }
        rest = after;
    }
    unknown.map_or(HeaderValueSyntax::Formatted, HeaderValueSyntax::Unknown)
}

/// Doubles every percent sign that is not part of `%%` or of a known command.
pub fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('%') {
        let (before, from) = rest.split_at(at);
        out.push_str(before);
        if let Some(after) = from.strip_prefix("%%") {
            out.push_str("%%");
            rest = after;
            continue;
        }
        match Command::parse(&from[1..]).filter(|(command, _)| command.is_known()) {
            Some((_, after)) => {
                out.push_str(from.strip_suffix(after).unwrap_or(from));
                rest = after;
            }
            None => {
                out.push_str("%%");
                rest = &from[1..];
            }
        }
    }
    out + rest
}

struct Command<'a> {
    name: &'a str,
    argument: Option<&'a str>,
    length: Option<&'a str>,
}

impl<'a> Command<'a> {
    /// Parses a command that starts after its first percent sign. Also returns the remaining text.
    fn parse(text: &'a str) -> Option<(Self, &'a str)> {
        let name_end = text
            .find(|c: char| !(c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_'))
            .filter(|end| *end > 0)?;
        let (name, mut rest) = text.split_at(name_end);
        let mut argument = None;
        if let Some(inside) = rest.strip_prefix('(') {
            let end = inside.bytes().take(MAX_ARGUMENT).position(|byte| byte == b')')?;
            (argument, rest) = (Some(&inside[..end]), &inside[end + 1..]);
        }
        let mut length = None;
        if let Some(digits) = rest.strip_prefix(':') {
            let end = digits.find(|c: char| !c.is_ascii_digit())?;
            (length, rest) = (Some(&digits[..end]), &digits[end..]);
        }
        let rest = rest.strip_prefix('%')?;
        Some((Self { name, argument, length }, rest))
    }

    fn is_known(&self) -> bool {
        let word = |s: &str| !s.is_empty() && s.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_.".contains(&c));
        let header = |s: &str| word(s.strip_prefix(':').unwrap_or(s));
        let length = self
            .length
            .is_none_or(|digits| (1..=9).contains(&digits.len()) && !digits.starts_with('0'));
        // Of the commands that need no argument, only these take a length.
        let optional_length = length && (self.length.is_none() || matches!(self.name, "PATH" | "QUERY_PARAMS"));
        let is_path = |names: &str| names.split(':').all(|name| name.split('/').all(word));
        match self.argument {
            None if self.name == "START_TIME" => self.length.is_none(),
            None => PLAIN_COMMANDS.contains(&self.name) && optional_length,
            Some(format) if TIME_COMMANDS.contains(&self.name) => self.length.is_none() && is_time_format(format),
            Some(headers) if HEADER_COMMANDS.contains(&self.name) => {
                let (first, second) = headers.split_once('?').unwrap_or((headers, headers));
                length && header(first) && header(second)
            }
            Some(names) if self.name == "DYNAMIC_METADATA" => length && is_path(names),
            Some(names) if METADATA_COMMANDS.contains(&self.name) => self.length.is_none() && is_path(names),
            Some(path) if self.name == "METADATA" => {
                let (source, names) = path.split_once(':').unwrap_or_default();
                length && METADATA_SOURCES.contains(&source) && is_path(names)
            }
            Some(bits) if MASKED_ADDRESSES.contains(&self.name) => optional_length && bits.parse::<u8>().is_ok_and(|bits| bits <= 128),
            Some(list) if self.name == "COALESCE" => length && is_list_of_commands(list),
            Some(name) if matches!(self.name, "ENVIRONMENT" | "QUERY_PARAM") => length && word(name),
            Some(object) if matches!(self.name, "FILTER_STATE" | "UPSTREAM_FILTER_STATE") => {
                let (key, form) = object.split_once(':').unwrap_or((object, "TYPED"));
                let field = |form: &str| form.strip_prefix("FIELD:").is_some_and(word);
                length && word(key) && (matches!(form, "PLAIN" | "TYPED") || field(form))
            }
            Some(span) if self.name == "COMMON_DURATION" => {
                let parts: Vec<&str> = span.split(':').collect();
                let are_points = |points: [&str; 2]| points.iter().all(|point| TIME_POINTS.contains(point));
                self.length.is_none() && matches!(parts[..], [from, to] | [from, to, "ms" | "us" | "ns"] if are_points([from, to]))
            }
            Some(expression) if matches!(self.name, "CEL" | "TYPED_CEL") => length && is_attribute(expression),
            Some(keywords) => KEYWORD_COMMANDS.iter().any(|(name, allowed)| {
                let is_allowed = |(at, keyword)| allowed.get(at).is_some_and(|list: &&[&str]| list.contains(&keyword));
                *name == self.name && optional_length && keywords.split(':').enumerate().all(is_allowed)
            }),
        }
    }
}

/// Whether the argument of `COALESCE` is valid: `{"operators": ["PROTOCOL", {"command": "REQ", "param": "a", "max_length": 9}]}`.
fn is_list_of_commands(argument: &str) -> bool {
    let is_known = |operator: &Value| {
        let name = operator.get("command").unwrap_or(operator).as_str().unwrap_or_default();
        let argument = operator.get("param").map(|param| param.as_str().unwrap_or_default());
        let length = operator.get("max_length").map(Value::to_string);
        let length = length.as_deref();
        let is_number = length.is_none_or(|digits| digits.bytes().all(|c| c.is_ascii_digit()));
        // Only headers may have an argument here, so lists cannot nest.
        is_number && (argument.is_none() || HEADER_COMMANDS.contains(&name)) && Command { name, argument, length }.is_known()
    };
    let parsed: Value = serde_json::from_str(argument).unwrap_or_default();
    let operators = parsed.get("operators").and_then(Value::as_array);
    operators.is_some_and(|operators| !operators.is_empty() && operators.iter().all(is_known))
}

/// Whether a CEL expression only reads an attribute, as `request.method` and `request.headers['x-id']` do. Ursa cannot check other expressions, and Envoy
/// rejects the whole listener if it cannot parse an expression.
fn is_attribute(expression: &str) -> bool {
    let (path, key) = match expression.split_once("['") {
        Some((path, rest)) => (path, rest.strip_suffix("']")),
        None => (expression, Some("")),
    };
    let is_name =
        |name: &str| name.starts_with(|c: char| c.is_ascii_lowercase()) && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_');
    let is_key = |key: &str| key.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_.:".contains(&c));
    path.split('.').all(|name| is_name(name) && !RESERVED_IN_CEL.contains(&name)) && key.is_some_and(is_key)
}

/// Words that cannot be a name in CEL. Source: the CEL specification, "Syntax".
const RESERVED_IN_CEL: &[&str] = &[
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "namespace",
    "null",
    "package",
    "return",
    "true",
    "var",
    "void",
    "while",
];

/// The `strftime` specifiers that produce no line break. Envoy sets no locale, so the names of months and days are English.
const TIME_LETTERS: &str = "aAbBcCdDeFgGhHIjklmMpPrRsSTuUVwWxXyYzZ%";

/// Whether Envoy accepts a time format. It accepts `strftime` specifiers, fractions of a second such as `%3f`, and the extensions of `absl::FormatTime` such
/// as `%Ez`. It rejects line breaks. Source: Envoy, `DateFormatter` in `source/common/common/utility.cc` and `getSystemTimeFormatNewlinePattern`.
fn is_time_format(format: &str) -> bool {
    let mut rest = format;
    while let Some((_, specifier)) = rest.split_once('%') {
        let Some(after) = after_specifier(specifier) else { return false };
        rest = after;
    }
    !format.is_empty() && format.bytes().all(|c| (b' '..=b'~').contains(&c))
}

/// Skips one time specifier at the start of `text`, which follows a percent sign. Returns the remaining text.
fn after_specifier(text: &str) -> Option<&str> {
    let is_width = |c: char| matches!(c, '1'..='9' | '*');
    if let Some(added) = text.strip_prefix('E') {
        let named = ["z", "*z", "T", "4Y"].iter().find_map(|name| added.strip_prefix(name));
        return named.or_else(|| added.strip_prefix(is_width)?.strip_prefix(['S', 'f']));
    }
    let fraction = text.strip_prefix(is_width).unwrap_or(text).strip_prefix('f');
    fraction.or_else(|| text.strip_prefix(|c: char| TIME_LETTERS.contains(c)))
}

/// The error message for an unknown command, as reported by [`HeaderValueSyntax::Unknown`].
pub fn refusal(command: &str) -> String {
    let name = command.trim_matches('%').split(['(', ':']).next().unwrap_or_default();
    if TIME_COMMANDS.contains(&name) {
        return format!(
            "{command} has a time format that Envoy does not take: it knows the letters of strftime, as in %START_TIME(%d/%b/%Y:%H:%M:%S %z)%"
        );
    }
    if matches!(name, "CEL" | "TYPED_CEL") {
        return format!("{command} must read one attribute, as %CEL(request.method)% and %CEL(request.headers['x-id'])% do");
    }
    let with_argument = [HEADER_COMMANDS, METADATA_COMMANDS, OTHERS]
        .iter()
        .any(|names| names.contains(&name));
    if with_argument || PLAIN_COMMANDS.contains(&name) {
        return format!("{command} does not match the syntax of Envoy's command operator {name}");
    }
    format!("{command} is not a known command operator of Envoy")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Escaping must take linear time, because a format string can be as long as an API request (2 MiB).
    #[test]
    fn escaping_takes_linear_time() {
        let text = "%R(".repeat(600_000);
        assert_eq!(escaped(&text).len(), 4 * 600_000);
    }

    #[test]
    fn escaping_keeps_commands_and_doubles_other_percent_signs() {
        for (text, want) in [
            ("%PROTOCOL% 100%", "%PROTOCOL% 100%%"),
            ("%% %", "%% %%"),
            ("%NO_SUCH% %PROTOCOL%", "%%NO_SUCH%% %PROTOCOL%"),
            ("50% of %START_TIME(%Y)%", "50%% of %START_TIME(%Y)%"),
            ("é%", "é%%"),
        ] {
            assert_eq!(escaped(text), want);
        }
    }

    #[test]
    fn header_values_are_classified_as_format_text_or_invalid() {
        for value in [
            "",
            "plain",
            "%%",
            "100%%",
            "%START_TIME%",
            "%START_TIME(%Y/%m/%dT%H:%M:%S.%3fZ)%",
            // The time format of Apache and nginx.
            "[%START_TIME(%d/%b/%Y:%H:%M:%S %z)%]",
            "%START_TIME_LOCAL(%a, %e %B %y %I:%M %p %Ez %E6S %*f %%)%",
            "a %REQ(x-y?:path):12% b",
            "%DOWNSTREAM_PEER_URI_SAN%%PROTOCOL%",
            "%DYNAMIC_METADATA(a.b:c)%",
            "%TRACE_ID%",
            "%DOWNSTREAM_PEER_CERT_V_START(%Y-%m)%",
            "%ENVIRONMENT(HOME):9%",
            "%FILTER_STATE(a.b:FIELD:c)%",
            "%ROUNDTRIP_DURATION% %DYNAMIC_METADATA(envoy.lb:canary):12% %PATH(NQ:ORIG):9% %METADATA(ROUTE:a):3%",
        ] {
            assert_eq!(read(value), HeaderValueSyntax::Formatted, "{value}");
        }
        for value in ["100%", "%", "50% off %", "%a%", "%REQ(x%", "%REQ(x", "é%", "%PROTOCOL"] {
            assert_eq!(read(value), HeaderValueSyntax::Literal, "{value}");
        }
        for (value, unknown) in [
            ("%UNKNOWN%", "%UNKNOWN%"),
            ("a %REQ% b", "%REQ%"),
            ("%PROTOCOL(x)%", "%PROTOCOL(x)%"),
            ("%PROTOCOL:3%", "%PROTOCOL:3%"),
            ("%REQ(a):%", "%REQ(a):%"),
            ("%ENVIRONMENT%", "%ENVIRONMENT%"),
            ("%FILTER_STATE(a:b)%", "%FILTER_STATE(a:b)%"),
            ("%UPSTREAM_METADATA(a:b):9%", "%UPSTREAM_METADATA(a:b):9%"),
            ("%REQ(a b)%", "%REQ(a b)%"),
            ("%PATH(ORIG)%", "%PATH(ORIG)%"),
            ("%GRPC_STATUS(NUMBER):3%", "%GRPC_STATUS(NUMBER):3%"),
            ("%METADATA(a:b)%", "%METADATA(a:b)%"),
            (r#"%COALESCE({"operators":["NO"]})%"#, r#"%COALESCE({"operators":["NO"]})%"#),
            ("%START_TIME(%Q)%", "%START_TIME(%Q)%"),
            ("%START_TIME(%Y%n%m)%", "%START_TIME(%Y%n%m)%"),
            ("%START_TIME(%E)%", "%START_TIME(%E)%"),
            ("%START_TIME()%", "%START_TIME()%"),
        ] {
            assert_eq!(read(value), HeaderValueSyntax::Unknown(unknown), "{value}");
        }
        for (command, reason) in [
            ("%START_TIME(%Q)%", "strftime"),
            ("%REQ%", "does not match the syntax"),
            ("%PROTOCOL:3%", "does not match the syntax"),
            ("%NO_SUCH%", "is not a known command operator"),
        ] {
            assert!(refusal(command).contains(reason), "{}", refusal(command));
        }
    }
}
