//! Parses and formats waves: `east 10%; east; west,north; env=prod; rest`.
//!
//! A wave is a list of zones, each by its name or by a label, or the word `rest`. A percentage at its end limits it to a share of the proxies.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{
    Kind, Labels,
    kind::rollout::{MAX_WAVES, RolloutWave, percent_in},
    read::nearest,
    share::FULL_PERCENT,
};
use ursa_state::StoreView;

/// The keyword for all remaining zones.
const REST: &str = "rest";
/// Maximum number of names that a message lists.
const NAMED: usize = 5;

/// The labels of each zone, by its name.
pub type LabelsByZone = BTreeMap<String, Labels>;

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
    #[error("there is no zone {name:?}{}", nearest.as_ref().map_or_else(|| "; `ursactl zone list` lists them".to_owned(), |near| format!(", did you mean {near:?}?")))]
    UnknownZone { name: String, nearest: Option<String> },
    #[error("no zone has the label {0:?}")]
    UnknownLabel(String),
    #[error("wave {0:?} adds nothing to the waves before it")]
    Repeated(String),
    #[error(
        "in wave {0:?}, `rest` must stand alone, and a share must come last: separate waves by semicolons, as in \"east 10%; east; rest\""
    )]
    Unseparated(String),
    #[error("wave {0:?} has different labels, and would take the zones with any of them: use one label, or name the zones")]
    SeveralLabels(String),
}

/// Parses waves, and adds `rest` if they do not end with it. A label stands for the zones that have it now.
///
/// # Errors
/// An [`Error`] that says why the list is invalid.
pub fn parse(text: &str, view: &StoreView) -> Result<Vec<RolloutWave>, Error> {
    let zones = view.list(Kind::Zone).map(|zone| (zone.name().to_owned(), zone.labels.clone()));
    parse_among(text, &zones.collect())
}

/// Checks the form of each wave, for a caller that does not know the zones.
///
/// # Errors
/// An [`Error`] that says why a wave is invalid.
pub fn check_form(text: &str) -> Result<(), Error> {
    separate(text).try_for_each(|text| words(text).map(drop))
}

fn separate(text: &str) -> impl Iterator<Item = &str> {
    text.split([';', '\n']).map(str::trim).filter(|text| !text.is_empty())
}

/// Parses waves as [`parse`] does, for a caller that has a list of the zones.
///
/// # Errors
/// An [`Error`] that says why the list is invalid.
pub fn parse_among(text: &str, known: &LabelsByZone) -> Result<Vec<RolloutWave>, Error> {
    let mut waves: Vec<RolloutWave> = Vec::new();
    for text in separate(text) {
        let (items, percent) = words(text)?;
        let mut zones = BTreeSet::new();
        for item in items {
            zones.extend(zones_of(item, known)?);
        }
        let wave = RolloutWave { zones, percent };
        let adds = |zone: &str| percent_in(&waves, zone) < wave.percent;
        // Reject a wave that adds no proxies to the earlier waves. The wave `rest` lists no zones, so test it with the empty zone name,
        // which only an earlier `rest` can cover.
        if !(wave.zones.iter().any(|zone| adds(zone)) || wave.zones.is_empty() && adds("")) {
            return Err(Error::Repeated(text.to_owned()));
        }
        waves.push(wave);
        if waves.len() + usize::from(percent_in(&waves, "") < FULL_PERCENT) > MAX_WAVES {
            return Err(Error::TooMany);
        }
    }
    if waves.is_empty() {
        return Err(Error::Empty);
    }
    if percent_in(&waves, "") < FULL_PERCENT {
        waves.push(RolloutWave {
            zones: BTreeSet::new(),
            percent: FULL_PERCENT,
        });
    }
    Ok(waves)
}

/// Splits a wave into its names and labels, of which `rest` has none, and its percentage.
fn words(text: &str) -> Result<(Vec<&str>, u8), Error> {
    let (list, percent) = match text.strip_suffix('%').map(str::trim_end) {
        None => (text, Some(FULL_PERCENT)),
        Some(rest) => {
            let (list, number) = rest.rsplit_once(char::is_whitespace).unwrap_or(("", rest));
            (list, number.parse().ok().filter(|percent| (1..=FULL_PERCENT).contains(percent)))
        }
    };
    let percent = percent.ok_or_else(|| Error::Percent(text.to_owned()))?;
    let items: Vec<&str> = list
        .split(|c: char| c == ',' || c.is_whitespace())
        .filter(|item| !item.is_empty())
        .collect();
    let is_rest = |item: &str| item.eq_ignore_ascii_case(REST);
    let labels: BTreeSet<&str> = items.iter().filter_map(|item| Some(item.split_once('=')?.0)).collect();
    match items.as_slice() {
        [] => Err(Error::NoZone(text.to_owned())),
        [only] if is_rest(only) => Ok((Vec::new(), percent)),
        all if all.iter().any(|item| is_rest(item) || item.contains('%')) => Err(Error::Unseparated(text.to_owned())),
        _ if labels.len() > 1 => Err(Error::SeveralLabels(text.to_owned())),
        _ => Ok((items, percent)),
    }
}

fn zones_of(item: &str, zones: &LabelsByZone) -> Result<Vec<String>, Error> {
    if let Some((label, value)) = item.split_once('=') {
        let labelled = zones.iter().filter(|(_, labels)| labels.get(label).is_some_and(|own| own == value));
        let names: Vec<String> = labelled.map(|(name, _)| name.clone()).collect();
        return Some(names)
            .filter(|names| !names.is_empty())
            .ok_or_else(|| Error::UnknownLabel(item.to_owned()));
    }
    // Names of zones are in lower case.
    let name = item.to_ascii_lowercase();
    let known: Vec<&str> = zones.keys().map(String::as_str).collect();
    match known.contains(&name.as_str()) {
        true => Ok(vec![name]),
        false => Err(Error::UnknownZone {
            nearest: nearest(&name, &known).map(str::to_owned),
            name,
        }),
    }
}

/// Formats a wave for messages, such as `east 10%`.
pub fn describe(wave: &RolloutWave) -> String {
    let zones = match wave.zones.is_empty() {
        true => REST.to_owned(),
        false => some_of(wave.zones.iter().map(String::as_str)),
    };
    match wave.percent {
        FULL_PERCENT => zones,
        percent => format!("{zones} {percent}%"),
    }
}

/// Returns a line for each wave with all of its zones, such as `RolloutWave 2: rest (north, west)`.
pub fn list(waves: &[RolloutWave], zones: &LabelsByZone) -> Vec<String> {
    let line = |(index, wave): (usize, &RolloutWave)| {
        let is_new = |zone: &&String| percent_in(waves.get(..index).unwrap_or_default(), zone) < wave.percent;
        let remaining = Vec::from_iter(zones.keys().filter(is_new).map(String::as_str));
        let names = match (wave.zones.is_empty(), remaining.is_empty()) {
            (false, _) => Vec::from_iter(wave.zones.iter().map(String::as_str)).join(", "),
            (true, false) => format!("{REST} ({})", remaining.join(", ")),
            (true, true) => format!("{REST} (zones that join later)"),
        };
        match wave.percent {
            FULL_PERCENT => format!("Wave {}: {names}", index + 1),
            percent => format!("Wave {}: {percent}% of {names}", index + 1),
        }
    };
    waves.iter().enumerate().map(line).collect()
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
