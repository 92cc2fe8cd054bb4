//! Parses and formats waves: `east 10%; east; west,north; env=prod; rest`.
//!
//! A wave is a list of zones, each by its name or by a label, or the word `rest`. A percentage at its end limits it to a share of the proxies.

use std::collections::BTreeSet;

use ursa_model::{
    Kind,
    kind::rollout::{MAX_WAVES, Wave, percent_in},
    read::nearest,
    share::WHOLE,
};
use ursa_state::View;

/// The keyword for all remaining zones.
const REST: &str = "rest";
/// Maximum number of names that a message lists.
const NAMED: usize = 5;

/// Why a list of waves is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("name at least one wave, such as \"east; west,north; rest\"")]
    Empty,
    #[error("there are more than {MAX_WAVES} waves")]
    TooMany,
    #[error("wave {0:?} has no zone: write it as \"east\", \"east,west\", \"env=test\", \"east 10%\" or \"rest\"")]
    NoZone(String),
    #[error("the share in wave {0:?} must be a whole number from 1% to 100%")]
    Percent(String),
    #[error("there is no zone {name:?}{}", nearest.as_ref().map_or_else(|| "; `ursactl zones` lists them".to_owned(), |near| format!(", did you mean {near:?}?")))]
    UnknownZone { name: String, nearest: Option<String> },
    #[error("no zone has the label {0:?}")]
    UnknownLabel(String),
    #[error("wave {0:?} adds nothing to the waves before it")]
    Repeated(String),
}

/// Parses waves, and adds `rest` if they do not end with it. A label stands for the zones that have it now.
///
/// # Errors
/// An [`Error`] that says why the list is invalid.
pub fn parse(text: &str, view: &View) -> Result<Vec<Wave>, Error> {
    let mut waves: Vec<Wave> = Vec::new();
    for text in text.split([';', '\n']).map(str::trim).filter(|text| !text.is_empty()) {
        let wave = parse_one(text, view)?;
        let adds = |zone: &str| percent_in(&waves, zone) < wave.percent;
        // Reject a wave that adds no proxies to the earlier waves. The wave `rest` lists no zones, so test it with the empty zone name,
        // which only an earlier `rest` can cover.
        if !(wave.zones.iter().any(|zone| adds(zone)) || wave.zones.is_empty() && adds("")) {
            return Err(Error::Repeated(text.to_owned()));
        }
        waves.push(wave);
        if waves.len() + usize::from(percent_in(&waves, "") < WHOLE) > MAX_WAVES {
            return Err(Error::TooMany);
        }
    }
    if waves.is_empty() {
        return Err(Error::Empty);
    }
    if percent_in(&waves, "") < WHOLE {
        waves.push(Wave {
            zones: BTreeSet::new(),
            percent: WHOLE,
        });
    }
    Ok(waves)
}

fn parse_one(text: &str, view: &View) -> Result<Wave, Error> {
    let (list, percent) = match text.strip_suffix('%').map(str::trim_end) {
        None => (text, Some(WHOLE)),
        Some(rest) => {
            let (list, number) = rest.rsplit_once(char::is_whitespace).unwrap_or(("", rest));
            (list, number.parse().ok().filter(|percent| (1..=WHOLE).contains(percent)))
        }
    };
    let percent = percent.ok_or_else(|| Error::Percent(text.to_owned()))?;
    let items: Vec<&str> = list
        .split(|c: char| c == ',' || c.is_whitespace())
        .filter(|item| !item.is_empty())
        .collect();
    if items.is_empty() {
        return Err(Error::NoZone(text.to_owned()));
    }
    let mut zones = BTreeSet::new();
    if !items.iter().any(|item| item.eq_ignore_ascii_case(REST)) {
        for item in items {
            zones.extend(zones_of(item, view)?);
        }
    }
    Ok(Wave { zones, percent })
}

fn zones_of(item: &str, view: &View) -> Result<Vec<String>, Error> {
    if let Some((label, value)) = item.split_once('=') {
        let labelled = view.list(Kind::Zone).filter(|zone| zone.label(label) == Some(value));
        let names: Vec<String> = labelled.map(|zone| zone.name().to_owned()).collect();
        return Some(names)
            .filter(|names| !names.is_empty())
            .ok_or_else(|| Error::UnknownLabel(item.to_owned()));
    }
    // Names of zones are in lower case.
    let name = item.to_ascii_lowercase();
    let known: Vec<&str> = view.list(Kind::Zone).map(|zone| zone.name()).collect();
    match known.contains(&name.as_str()) {
        true => Ok(vec![name]),
        false => Err(Error::UnknownZone {
            nearest: nearest(&name, &known).map(str::to_owned),
            name,
        }),
    }
}

/// Formats a wave for messages, such as `east 10%`.
pub fn describe(wave: &Wave) -> String {
    let zones = match wave.zones.is_empty() {
        true => REST.to_owned(),
        false => some_of(wave.zones.iter().map(String::as_str)),
    };
    match wave.percent {
        WHOLE => zones,
        percent => format!("{zones} {percent}%"),
    }
}

/// Lists the first few names, followed by the number of names that were left out.
pub(crate) fn some_of<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names = names.into_iter();
    let first = names.by_ref().take(NAMED).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}
