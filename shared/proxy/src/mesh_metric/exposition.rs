//! Prometheus' text format: parses it without copying, and merges several texts into one.
//!
//! Invariant: Prometheus can parse the output, whatever an application sent. An input with any error is rejected as a whole.
//! Sources: <https://prometheus.io/docs/instrumenting/exposition_formats/>, <https://prometheus.io/docs/specs/om/open_metrics_spec/>.
//! No crate fits: `prometheus-parse` compiles a regular expression for each text and skips invalid lines, and the licence of `openmetrics-parser` is
//! incompatible with ours.
use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;

/// The type of a metric.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MetricKind {
    Counter,
    Gauge,
    Histogram,
    Summary,
    #[default]
    Untyped,
}

/// Suffix of the OpenMetrics sample that holds a series' creation time. The Prometheus text format has no such sample.
const CREATED: &str = "_created";

impl MetricKind {
    fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "counter" => Self::Counter,
            "gauge" => Self::Gauge,
            "histogram" => Self::Histogram,
            "summary" => Self::Summary,
            "untyped" | "unknown" | "info" | "stateset" | "gaugehistogram" => Self::Untyped,
            _ => return None,
        })
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
            Self::Summary => "summary",
            Self::Untyped => "untyped",
        }
    }

    /// The suffixes that sample names of this type may have.
    fn suffixes(self) -> &'static [&'static str] {
        match self {
            Self::Counter => &["_total", CREATED],
            Self::Histogram => &["_bucket", "_sum", "_count", CREATED],
            Self::Summary => &["_sum", "_count", CREATED],
            Self::Gauge | Self::Untyped => &[],
        }
    }
}

/// A metric with all of its series.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricFamily<'a> {
    pub name: &'a str,
    /// The help text, still escaped.
    pub help: &'a str,
    pub kind: MetricKind,
    pub samples: Vec<MetricSample<'a>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MetricSample<'a> {
    pub name: &'a str,
    /// The text between the braces. [`labels`] parses it.
    labels: &'a str,
    pub value: f64,
    /// Milliseconds since 1970, if the sample has a timestamp.
    pub timestamp: Option<i64>,
}

impl<'a> MetricSample<'a> {
    /// Returns the label names and values. Values are still escaped.
    pub fn labels(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let mut rest = self.labels;
        std::iter::from_fn(move || {
            let (name, value, after) = label(rest)?;
            rest = after;
            Some((name, value))
        })
    }
}

/// The error for a line that is not valid in the Prometheus text format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not in Prometheus' text format: {text:?}")]
pub struct InvalidMetricLine {
    line: usize,
    /// The start of the line.
    text: String,
}

/// Maximum number of labels of a series.
const MAX_LABELS: usize = 128;
/// Maximum number of characters of an invalid line that an error quotes.
const MAX_QUOTED: usize = 80;

/// Parses a text into metric families.
///
/// # Errors
/// Returns the first invalid line.
pub fn parse(text: &str) -> Result<Vec<MetricFamily<'_>>, InvalidMetricLine> {
    let mut reader = Reader {
        families: Vec::new(),
        by_name: HashMap::new(),
        current: None,
        in_seconds: text.trim_end().ends_with("# EOF"),
    };
    for (index, line) in text.lines().enumerate() {
        if reader.read(line.trim()).is_none() {
            return Err(InvalidMetricLine {
                line: index + 1,
                text: line.chars().take(MAX_QUOTED).collect(),
            });
        }
    }
    reader.families.retain(|family| !family.samples.is_empty());
    for family in reader.families.iter_mut().filter(|family| family.kind == MetricKind::Counter) {
        // In the Prometheus text format, a counter's name includes the suffix `_total`, as the names of its samples do. In OpenMetrics it
        // does not.
        let mut names = family.samples.iter().map(|sample| sample.name);
        if let Some(name) = names.next()
            && names.all(|other| other == name)
        {
            family.name = name;
        }
    }
    Ok(reader.families)
}

struct Reader<'a> {
    families: Vec<MetricFamily<'a>>,
    by_name: HashMap<&'a str, usize>,
    /// Index of the metric family that the most recent lines belong to.
    current: Option<usize>,
    /// Whether timestamps are in seconds, as in OpenMetrics, whose texts end with `# EOF`.
    in_seconds: bool,
}

impl<'a> Reader<'a> {
    /// Parses one line. Returns `None` if it is invalid.
    fn read(&mut self, line: &'a str) -> Option<()> {
        // Prometheus treats a NUL byte as the end of the text.
        if line.contains('\0') {
            return None;
        }
        if let Some(comment) = line.strip_prefix('#') {
            let mut words = comment.trim_start().splitn(3, [' ', '\t']);
            match (words.next(), words.next()) {
                (Some("HELP"), Some(name)) => self.family(name)?.help = words.next().unwrap_or_default(),
                (Some("TYPE"), Some(name)) => self.family(name)?.kind = MetricKind::parse(words.next()?.trim())?,
                _ => {}
            }
            return Some(());
        }
        if line.is_empty() {
            return Some(());
        }
        let (name, rest) = line.split_at(line.find(|c: char| !is_of_name(c, true)).unwrap_or(line.len()));
        let rest = rest.trim_start();
        let (labels, rest) = match rest.strip_prefix('{') {
            Some(inner) => braces(inner)?,
            None => ("", rest),
        };
        // Ignore an OpenMetrics exemplar, which may follow the value after ` # `.
        let mut words = rest.split(" # ").next()?.split_ascii_whitespace();
        let value = words.next()?.parse().ok()?;
        let timestamp = match words.next() {
            Some(seconds) if self.in_seconds => Some((seconds.parse::<f64>().ok()? * 1000.0) as i64),
            Some(millis) => Some(millis.parse().ok()?),
            None => None,
        };
        if !is_name(name) || words.next().is_some() {
            return None;
        }
        let sample = MetricSample {
            name,
            labels,
            value,
            timestamp,
        };
        let of_current = self.current.and_then(|index| self.families.get_mut(index)).filter(|family| {
            let rest = name.strip_prefix(family.name);
            rest.is_some_and(|rest| rest.is_empty() || family.kind.suffixes().contains(&rest))
        });
        let family = match of_current {
            Some(family) => family,
            None => self.family(name)?,
        };
        if name.strip_prefix(family.name) != Some(CREATED) {
            family.samples.push(sample);
        }
        Some(())
    }

    /// Returns the metric family with this name, and records it as the family that the following lines belong to.
    fn family(&mut self, name: &'a str) -> Option<&mut MetricFamily<'a>> {
        if !is_name(name) {
            return None;
        }
        let next = self.families.len();
        let index = *self.by_name.entry(name).or_insert(next);
        if index == next {
            self.families.push(MetricFamily {
                name,
                help: "",
                kind: MetricKind::default(),
                samples: Vec::new(),
            });
        }
        self.current = Some(index);
        self.families.get_mut(index)
    }
}

fn is_of_name(c: char, colons: bool) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || (colons && c == ':')
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| !c.is_ascii_digit()) && text.chars().all(|c| is_of_name(c, true))
}

/// Splits off the labels up to the closing brace, and returns them with the rest. `None` if they are invalid.
fn braces(text: &str) -> Option<(&str, &str)> {
    let (mut rest, mut names) = (text, Vec::new());
    while !rest.trim_start().starts_with('}') {
        let (name, _, after) = label(rest)?;
        // Prometheus rejects the whole scrape if one series has a duplicate label. The metric's name counts as the label `__name__`.
        if name == "__name__" || names.contains(&name) || names.len() == MAX_LABELS {
            return None;
        }
        names.push(name);
        rest = after;
    }
    let inner = text.get(..text.len() - rest.len())?;
    Some((inner, rest.trim_start().strip_prefix('}')?))
}

/// Parses the first label. Returns its name, its value (still escaped), and the rest of the text.
fn label(text: &str) -> Option<(&str, &str, &str)> {
    let (name, rest) = text.split_once('=')?;
    let name = name.trim();
    if name.is_empty() || name.starts_with(|c: char| c.is_ascii_digit()) || !name.chars().all(|c| is_of_name(c, false)) {
        return None;
    }
    let value = rest.trim_start().strip_prefix('"')?;
    let mut is_escaped = false;
    let end = value.bytes().position(|byte| {
        let ends = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        ends
    })?;
    let rest = value.get(end + 1..)?.trim_start();
    let after = match rest.strip_prefix(',') {
        Some(after) => after,
        None if rest.is_empty() || rest.starts_with('}') => rest,
        None => return None,
    };
    Some((name, value.get(..end)?, after))
}

/// Decodes an escaped label value or help text.
pub fn unescape(value: &str) -> String {
    let mut out = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some('n') => out.push('\n'),
                Some(other) => out.push(other),
                None => out.push('\\'),
            },
            other => out.push(other),
        }
    }
    out
}

pub fn escape(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// The metrics scraped from one source (Envoy, an application or this program), and the labels to add to each of them.
#[derive(Clone, Debug, Default)]
pub struct SourceScrape<'a> {
    /// Start time of the source's counters, in nanoseconds since 1970. 0 if unknown.
    pub began: u64,
    pub families: Vec<MetricFamily<'a>>,
    /// Labels to add to every sample. They replace a sample's own labels of the same name. Dots in names, which OpenTelemetry allows,
    /// become underscores in the text format.
    pub labels: Vec<(String, String)>,
}

/// The labels that are added to every sample of one scraped source.
struct ExtraLabels {
    names: Vec<String>,
    /// The labels in text format.
    text: String,
}

impl ExtraLabels {
    fn of(part: &SourceScrape<'_>) -> Self {
        let plain = |name: &str| name.replace(|c: char| !is_of_name(c, false), "_");
        let names: Vec<String> = part.labels.iter().map(|(name, _)| plain(name)).collect();
        let values = part.labels.iter().map(|(_, value)| escape(value));
        let pairs: Vec<String> = names
            .iter()
            .zip(values)
            .map(|(name, value)| format!("{name}=\"{value}\""))
            .collect();
        Self {
            names,
            text: pairs.join(","),
        }
    }
}

/// Merges all parts into one text, in which each metric appears once.
pub fn write(parts: &[SourceScrape<'_>]) -> String {
    let own: Vec<ExtraLabels> = parts.iter().map(ExtraLabels::of).collect();
    let mut metrics: BTreeMap<&str, Vec<(&MetricFamily<'_>, &ExtraLabels)>> = BTreeMap::new();
    for (part, own) in parts.iter().zip(&own) {
        for family in &part.families {
            metrics.entry(family.name).or_default().push((family, own));
        }
    }
    let mut out = String::new();
    for (name, families) in metrics {
        let Some((first, _)) = families.first() else { continue };
        if !first.help.is_empty() {
            line(&mut out, format_args!("# HELP {name} {}", first.help));
        }
        line(&mut out, format_args!("# TYPE {name} {}", first.kind.as_str()));
        for (family, own) in families {
            for sample in &family.samples {
                write_sample(&mut out, sample, own);
            }
        }
    }
    out
}

fn line(out: &mut String, text: std::fmt::Arguments<'_>) {
    // Writing to a `String` cannot fail.
    let _ = writeln!(out, "{text}");
}

fn write_sample(out: &mut String, sample: &MetricSample<'_>, own: &ExtraLabels) {
    out.push_str(sample.name);
    let mut separator = '{';
    for (name, value) in sample.labels().filter(|(name, _)| own.names.iter().all(|own| own != name)) {
        out.push(separator);
        let _ = write!(out, "{name}=\"{value}\"");
        separator = ',';
    }
    if !own.text.is_empty() {
        out.push(separator);
        out.push_str(&own.text);
        separator = ',';
    }
    if separator == ',' {
        out.push('}');
    }
    let value = sample.value;
    let _ = match value {
        _ if value.is_nan() => write!(out, " NaN"),
        f64::INFINITY => write!(out, " +Inf"),
        f64::NEG_INFINITY => write!(out, " -Inf"),
        _ => write!(out, " {value}"),
    };
    if let Some(timestamp) = sample.timestamp {
        let _ = write!(out, " {timestamp}");
    }
    out.push('\n');
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn written(text: &str, labels: &[(&str, &str)]) -> String {
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        write(&[SourceScrape {
            families: parse(text).unwrap(),
            labels: labels.collect(),
            ..SourceScrape::default()
        }])
    }

    #[test]
    fn prometheus_text_is_rewritten_with_extra_labels() {
        let text = "# HELP a_total Times\\nof a\n# TYPE a_total counter\na_total{x=\"1\\\"}\",mesh=\"mine\",} 3 1500\na_total 1e3\n\n\
            # TYPE h histogram\nh_bucket{le=\"1\"} 1\nh_bucket{le=\"+Inf\"} 2\nh_sum NaN\nh_count 2\nloose +Inf\n";
        let want = "# HELP a_total Times\\nof a\n# TYPE a_total counter\na_total{x=\"1\\\"}\",mesh=\"a\\\"b\"} 3 1500\na_total{mesh=\"a\\\"b\"} 1000\n\
            # TYPE h histogram\nh_bucket{le=\"1\",mesh=\"a\\\"b\"} 1\nh_bucket{le=\"+Inf\",mesh=\"a\\\"b\"} 2\nh_sum{mesh=\"a\\\"b\"} NaN\n\
            h_count{mesh=\"a\\\"b\"} 2\n# TYPE loose untyped\nloose{mesh=\"a\\\"b\"} +Inf\n";
        assert_eq!(written(text, &[("mesh", "a\"b")]), want);
    }

    #[test]
    fn openmetrics_is_converted_to_prometheus_text() {
        let text = "# TYPE a counter\n# UNIT a seconds\na_total{b=\"c\"} 1.0 1.5 # {trace=\"1\"} 0.5\na_created 12\n# EOF\n";
        assert_eq!(written(text, &[]), "# TYPE a_total counter\na_total{b=\"c\"} 1 1500\n");
    }

    #[test]
    fn metric_family_from_several_sources_is_written_once() {
        let of = |source: &str, text: &'static str| SourceScrape {
            families: parse(text).unwrap(),
            labels: vec![("source".to_owned(), source.to_owned())],
            ..SourceScrape::default()
        };
        let parts = [of("a", "# TYPE x gauge\nx 1\ny 1\n"), of("b", "# TYPE x counter\nx 2\n")];
        let want = "# TYPE x gauge\nx{source=\"a\"} 1\nx{source=\"b\"} 2\n# TYPE y untyped\ny{source=\"a\"} 1\n";
        assert_eq!(write(&parts), want);
    }

    #[test]
    fn malformed_exposition_text_is_rejected() {
        for text in [
            "<html>",
            "a",
            "a b",
            "a{b} 1",
            "a{b=c} 1",
            "a{b=\"c} 1",
            "a{b=\"c\" d=\"e\"} 1",
            "a{1b=\"c\"} 1",
            "a{b=\"c\",b=\"d\"} 1",
            "a{__name__=\"c\"} 1",
            "a{b=\"\0\"} 1",
            "a{b=\"c\"",
            "1a 1",
            "a 1 2 3",
            "{} 1",
            "# TYPE a thing",
            "# TYPE ä gauge",
            "ä 1",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
        let error = parse(&format!("a 1\n{}", "x".repeat(1_000_000))).unwrap_err();
        assert!(error.line == 2 && error.to_string().len() < 200);
    }

    proptest! {
        #[test]
        fn any_parsed_exposition_round_trips(text in "([a#]|TYPE|HELP|a_total|_created|[ {}=\",\\\\1\n]|gauge|counter|b=\"c\"){0,40}") {
            if let Ok(families) = parse(&text) {
                let once = write(&[SourceScrape { families, ..SourceScrape::default() }]);
                let families = parse(&once).unwrap();
                prop_assert_eq!(write(&[SourceScrape { families, ..SourceScrape::default() }]), once);
            }
        }
    }
}
