//! Fuzz targets for policy texts that Envoy receives (regular expressions, log and header formats, templates), and for application metrics.
use ursa_fuzz::{FuzzCheckResult, FuzzTarget, ParseOutcome};
use ursa_model::header_format::{self, HeaderValueSyntax};
use ursa_model::log_format::{self, LogFormatPart};
use ursa_model::re2::{self, InvalidRegex};
use ursa_model::{FieldViolations, template};

use super::{of_text, same, texts};

/// The metrics parser is private to its crate. It is compiled again here, so that it need not be public for a test.
#[allow(dead_code, reason = "not all of it is called here")]
#[path = "../../../../shared/proxy/src/mesh_metric/exposition.rs"]
mod exposition;

pub fn patterns() -> FuzzTarget {
    let check = |pattern: &str| -> FuzzCheckResult {
        if let Err(why) = re2::check(pattern) {
            return Ok(ParseOutcome::refused(why));
        }
        // If a regular expression is accepted, it must also be accepted inside `(?:…)`, unless it then exceeds a size or nesting limit.
        // Skip this check for an expression with an unclosed `\Q`, which would quote the closing parenthesis.
        if pattern.rfind("\\Q") > pattern.rfind("\\E") {
            return Ok(ParseOutcome::Accepted);
        }
        match re2::check(&format!("(?:{pattern})")) {
            Ok(()) | Err(InvalidRegex::Size | InvalidRegex::Nesting) => Ok(ParseOutcome::Accepted),
            Err(why) => Err(format!("{pattern:?} is accepted, in a group it is refused: {why}")),
        }
    };
    FuzzTarget {
        seeds: texts(&[
            "^/a(b|c)*?$",
            "(?i-s:a.b)",
            "(?P<id>\\d+)/(?<rest>.*)",
            "a{2,5}?[[:alpha:]_-]",
            "\\Qa**\\E+",
            "\\x{fF}\\012\\p{Greek}[^]a]",
        ]),
        words: "(? (?P< (?i) {1000} {,3} \\Q \\E \\x{ \\p{ [[:alpha:]] [^ *? \\1 \\b",
        check: of_text(check),
    }
}

pub fn log_formats() -> FuzzTarget {
    let check = |format: &str| -> FuzzCheckResult {
        let texts = log_format::parts(format).into_iter().filter_map(|part| match part {
            LogFormatPart::Text(text) => Some(text.len()),
            LogFormatPart::Placeholder(_) => None,
        });
        if texts.sum::<usize>() > format.len() {
            return Err(format!("the parts of {format:?} are longer than it"));
        }
        let escaped = header_format::escaped(format);
        same("what is escaped is escaped again", &escaped, &header_format::escaped(&escaped))?;
        if header_format::read(&escaped) != HeaderValueSyntax::Formatted {
            return Err(format!("{format:?} is escaped as {escaped:?}, which Envoy would not take"));
        }
        let mut found = FieldViolations::default();
        log_format::validate("format", format, &mut found);
        Ok(match found.is_empty() {
            true => ParseOutcome::Accepted,
            false => ParseOutcome::Refused(format!("{found:?}")),
        })
    };
    FuzzTarget {
        seeds: texts(&[
            "[%START_TIME%] %KUMA_MESH% \"%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)%\" %RESPONSE_CODE% %BYTES_SENT%",
            "%KUMA_SOURCE_ADDRESS_WITHOUT_PORT%(%START_TIME(%Y-%m-%dT%H:%M:%S.%3fZ)%)%KUMA_ZONE%",
            "100% of %REQ(x-y):12%",
        ]),
        words: "%% %KUMA_MESH% %REQ( )% ): %START_TIME( %3f %E %PROTOCOL% %DYNAMIC_METADATA(",
        check: of_text(check),
    }
}

pub fn templates() -> FuzzTarget {
    let check = |text: &str| -> FuzzCheckResult {
        let value = |name: &str| ["Mesh", "Workload"].contains(&name).then(|| "v".to_owned());
        Ok(match template::render(text, value, |_label| Some("l".to_owned())) {
            Ok(_rendered) => ParseOutcome::Accepted,
            Err(why) => ParseOutcome::refused(why),
        })
    };
    FuzzTarget {
        seeds: texts(&["/workload/{{ .Workload }}", "{{ .Mesh }}.{{label \"kuma.io/zone\"}}.mesh.local"]),
        words: "{{ }} .Mesh label \"",
        check: of_text(check),
    }
}

pub fn metrics() -> FuzzTarget {
    let check = |text: &str| -> FuzzCheckResult {
        let families = match exposition::parse(text) {
            Ok(families) => families,
            Err(why) => return Ok(ParseOutcome::refused(why)),
        };
        let part = |families| exposition::SourceScrape {
            families,
            labels: vec![("kuma.io/mesh".to_owned(), "a\"\\\n".to_owned())],
            ..exposition::SourceScrape::default()
        };
        let written = exposition::write(&[part(families)]);
        let again = exposition::parse(&written).map_err(|error| format!("what was written is refused: {error}\n{written}"))?;
        let series = |text: &str| {
            let mut lines: Vec<String> = text.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect();
            lines.sort_unstable();
            lines
        };
        same("the series", &series(&written), &series(&exposition::write(&[part(again)]))).map(|()| ParseOutcome::Accepted)
    };
    FuzzTarget {
        seeds: texts(&[
            "# HELP a_total Times\\nof a\n# TYPE a_total counter\na_total{x=\"1\\\"}\",mesh=\"mine\",} 3 1500\na_total 1e3\n",
            "# TYPE b histogram\nb_bucket{le=\"+Inf\"} 3\nb_sum 0.5\nb_count 3\n# TYPE c summary\nc{quantile=\"0.5\"} NaN\nc_sum 1\nc_count 2\n",
            "# TYPE d counter\nd_total 1 12.5 # {trace=\"x\"} 1\nd_created 12\n# EOF\n",
        ]),
        words: "# TYPE # HELP # EOF counter gauge histogram _total _created _bucket =\" NaN +Inf le",
        check: of_text(check),
    }
}
