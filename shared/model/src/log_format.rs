//! The format strings of access logs. They contain Envoy's command operators, as header values do ([`crate::header_format`]), and Kuma's placeholders. A
//! placeholder such as `%KUMA_MESH%` describes the proxy or the destination of its traffic. Source: Kuma,
//! `pkg/xds/envoy/listeners/v3/access_log_configurer.go`.

use crate::{
    header_format::{self, HeaderValueSyntax},
    validate::FieldViolations,
};

/// A `%KUMA_…%` placeholder in a log format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogPlaceholder {
    SourceAddress,
    SourceAddressWithoutPort,
    SourceService,
    DestinationService,
    Mesh,
    TrafficDirection,
    Zone,
    Workload,
}

const PLACEHOLDERS: [(&str, LogPlaceholder); 8] = [
    ("%KUMA_SOURCE_ADDRESS%", LogPlaceholder::SourceAddress),
    ("%KUMA_SOURCE_ADDRESS_WITHOUT_PORT%", LogPlaceholder::SourceAddressWithoutPort),
    ("%KUMA_SOURCE_SERVICE%", LogPlaceholder::SourceService),
    ("%KUMA_DESTINATION_SERVICE%", LogPlaceholder::DestinationService),
    ("%KUMA_MESH%", LogPlaceholder::Mesh),
    ("%KUMA_TRAFFIC_DIRECTION%", LogPlaceholder::TrafficDirection),
    ("%KUMA_ZONE%", LogPlaceholder::Zone),
    ("%KUMA_WORKLOAD%", LogPlaceholder::Workload),
];

/// A piece of a log format: text for Envoy, or one of Kuma's placeholders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormatPart<'a> {
    /// Text that is passed to Envoy.
    Text(&'a str),
    Placeholder(LogPlaceholder),
}

/// Splits a log format at Kuma's placeholders. Some text parts may be empty.
pub fn parts(text: &str) -> Vec<LogFormatPart<'_>> {
    let mut parts = Vec::new();
    // `rest[..seen]` contains no placeholder, so each position is scanned once.
    let (mut rest, mut seen) = (text, 0);
    while let Some(at) = rest[seen..].find("%KUMA_").map(|found| seen + found) {
        let (before, from) = rest.split_at(at);
        let found = PLACEHOLDERS
            .iter()
            .find_map(|(name, meaning)| Some((from.strip_prefix(name)?, *meaning)));
        match found {
            Some((after, meaning)) => {
                parts.extend([LogFormatPart::Text(before), LogFormatPart::Placeholder(meaning)]);
                (rest, seen) = (after, 0);
            }
            None => seen = at + 1,
        }
    }
    parts.push(LogFormatPart::Text(rest));
    parts
}

/// Refuses commands that neither Envoy nor Kuma knows.
pub fn validate(at: &str, text: &str, out: &mut FieldViolations) {
    for part in parts(text) {
        if let LogFormatPart::Text(text) = part
            && let HeaderValueSyntax::Unknown(command) = header_format::read(text)
        {
            out.add(at, header_format::refusal(command));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parsing must take linear time, because an API request may contain a log format of up to 2 MiB.
    #[test]
    fn parsing_takes_linear_time() {
        assert_eq!(parts(&"%KUMA_MESH%".repeat(180_000)).len(), 360_001);
        assert_eq!(parts(&"%KUMA_MES".repeat(200_000)).len(), 1);
    }

    #[test]
    fn kuma_commands_are_distinguished_from_envoy_commands() {
        let text = "%KUMA_SOURCE_ADDRESS_WITHOUT_PORT%(%START_TIME%)%KUMA_MESH%%KUMA_ZONE%";
        let want = [
            LogFormatPart::Text(""),
            LogFormatPart::Placeholder(LogPlaceholder::SourceAddressWithoutPort),
            LogFormatPart::Text("(%START_TIME%)"),
            LogFormatPart::Placeholder(LogPlaceholder::Mesh),
            LogFormatPart::Text(""),
            LogFormatPart::Placeholder(LogPlaceholder::Zone),
            LogFormatPart::Text(""),
        ];
        assert_eq!(parts(text), want);
        let refused = |text: &str| {
            let mut out = FieldViolations::default();
            validate("a", text, &mut out);
            !out.is_empty()
        };
        assert!(!refused(text) && !refused("100% %KUMA_MESH%"));
        assert!(refused("%KUMA_NO_SUCH%") && refused("%KUMA_MESH% %NO_SUCH%"));
    }
}
