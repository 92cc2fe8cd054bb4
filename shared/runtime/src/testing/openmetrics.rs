//! A strict parser of `/metrics` responses, for tests. The tests of the programs include this file too. It checks that families are not interleaved
//! and are described once, that samples have the suffixes of their type, and that the end is marked. Source: the OpenMetrics specification 1.0, "Text
//! format".

use std::collections::BTreeSet;

/// The parser's state for one metric family.
struct Family<'a> {
    name: &'a str,
    /// The kinds of descriptions, such as `# TYPE`, that the family has had so far.
    described: BTreeSet<&'a str>,
    kind: &'a str,
}

/// All errors in `text`; empty if a scraper accepts it.
pub(crate) fn problems(text: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let Some(body) = text.strip_suffix("# EOF\n") else {
        return vec!["it does not end with `# EOF`".to_owned()];
    };
    let (mut families, mut series) = (BTreeSet::new(), BTreeSet::new());
    let mut family: Option<Family<'_>> = None;
    for line in body.lines() {
        let mut fail = |what: &str| problems.push(format!("{what}: {line}"));
        if let Some(description) = line.strip_prefix("# ") {
            let mut words = description.splitn(3, ' ');
            let (what, name, value) = (words.next().unwrap_or(""), words.next().unwrap_or(""), words.next().unwrap_or(""));
            if family.as_ref().is_none_or(|family| family.name != name) {
                if !families.insert(name) {
                    fail("the family is there twice");
                }
                family = Some(Family {
                    name,
                    described: BTreeSet::new(),
                    kind: "unknown",
                });
            }
            let Some(family) = &mut family else { continue };
            if !["HELP", "TYPE", "UNIT"].contains(&what) || !family.described.insert(what) {
                fail("no description, or one that is there twice");
            }
            if what == "TYPE" {
                family.kind = value;
            }
            if what == "UNIT" && !name.ends_with(&format!("_{value}")) {
                fail("the name lacks the unit");
            }
            continue;
        }
        let Some((named, value)) = line.rsplit_once(' ') else {
            fail("no sample");
            continue;
        };
        if value.parse::<f64>().is_err() {
            fail("no number");
        }
        if !series.insert(named) {
            fail("the series is there twice");
        }
        let name = named.split_once('{').map_or(named, |(name, _)| name);
        let Some(family) = &family else {
            fail("a sample before any family");
            continue;
        };
        let suffixes: &[&str] = match family.kind {
            "counter" => &["_total", "_created"],
            "gauge" | "unknown" => &[""],
            "histogram" => &["_bucket", "_count", "_sum", "_created"],
            "info" => &["_info"],
            _ => &[],
        };
        if !name.strip_prefix(family.name).is_some_and(|suffix| suffixes.contains(&suffix)) {
            fail("the sample is none of its family and type");
        }
    }
    problems
}
