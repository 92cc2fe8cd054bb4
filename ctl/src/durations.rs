//! Formats ages and durations for people.
use time::{Duration, OffsetDateTime, format_description::well_known::Rfc3339};

/// Parses a timestamp from the API. Returns `None` for an unset one, which the API writes as the year 1.
pub(crate) fn parse(text: &str) -> Option<OffsetDateTime> {
    OffsetDateTime::parse(text, &Rfc3339).ok().filter(|time| time.year() > 1)
}

/// Formats the time since a timestamp, such as `3d`. Empty if the time is unknown.
pub(crate) fn age(text: &str) -> String {
    parse(text).map_or_else(String::new, |time| short(OffsetDateTime::now_utc() - time))
}

/// Formats a duration in one unit, or in two where one is too coarse. A negative duration, caused by clock skew, becomes `0s`.
pub(crate) fn short(duration: Duration) -> String {
    let seconds = duration.whole_seconds().max(0);
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    match () {
        () if seconds < 120 => format!("{seconds}s"),
        () if minutes < 10 && seconds % 60 > 0 => format!("{minutes}m{}s", seconds % 60),
        () if minutes < 180 => format!("{minutes}m"),
        () if hours < 48 => format!("{hours}h"),
        () if days < 730 => format!("{days}d"),
        () => format!("{}y", days / 365),
    }
}

/// Formats a duration in words, rounded down.
pub(crate) fn in_words(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} seconds"),
        120..7200 => format!("{} minutes", seconds / 60),
        7200..172_800 => format!("{} hours", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_compactly() {
        for (seconds, text) in [
            (-5, "0s"),
            (119, "119s"),
            (125, "2m5s"),
            (180, "3m"),
            (3599, "59m"),
            (4 * 3600, "4h"),
            (50 * 3600, "2d"),
            (800 * 86_400, "2y"),
        ] {
            assert_eq!(short(Duration::seconds(seconds)), text);
        }
        assert_eq!(age("0001-01-01T00:00:00Z"), "");
        assert_eq!(age("soon"), "");
    }
}
