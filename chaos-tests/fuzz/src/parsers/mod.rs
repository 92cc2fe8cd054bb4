//! The fuzz targets. Each has its seed inputs and the invariants of its results.
use std::fmt::{Debug, Display};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use ursa_fuzz::search::{self, FuzzPlan};
use ursa_fuzz::{FuzzCheck, FuzzCheckResult, FuzzTarget, ParseOutcome, trial};

use crate::Command;

mod documents;
mod framing;
mod messages;
mod policies;
mod secrets;
mod storage;
pub mod store;
mod values;

/// Builds a fuzz target with its seeds, which is slow for some targets.
type Make = fn() -> anyhow::Result<FuzzTarget>;

/// All fuzz targets, by name.
const ALL: [(&str, Make); 15] = [
    ("documents", || Ok(documents::documents())),
    ("resources", || Ok(documents::resources())),
    ("patterns", || Ok(policies::patterns())),
    ("log-formats", || Ok(policies::log_formats())),
    ("templates", || Ok(policies::templates())),
    ("metrics", || Ok(policies::metrics())),
    ("values", || Ok(values::values())),
    ("redirection", || Ok(values::redirection())),
    ("tokens", secrets::tokens),
    ("age", secrets::age),
    ("log", || Ok(storage::log())),
    ("entries", storage::entries),
    ("snapshots", storage::snapshots),
    ("messages", || Ok(messages::messages())),
    ("framing", || Ok(framing::framing())),
];

pub fn names() -> PossibleValuesParser {
    ALL.map(|(name, _)| name).into()
}

fn named(name: &str) -> anyhow::Result<FuzzTarget> {
    let found = ALL.iter().find(|(known, _)| *known == name);
    found.ok_or_else(|| anyhow::anyhow!("there is no parser {name}"))?.1()
}

pub fn run(command: Command) -> ExitCode {
    match try_run(command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            // Print the error without the backtrace that anyhow adds.
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the command. Returns `true` if there is no finding.
fn try_run(command: Command) -> anyhow::Result<bool> {
    match command {
        Command::Search {
            mut parsers,
            seed,
            duration,
            out,
        } => {
            if parsers.is_empty() {
                parsers = ALL.map(|(name, _)| name.to_owned()).into();
            }
            search::all(&FuzzPlan {
                parsers,
                seed,
                lasts: duration,
                out,
            })
        }
        Command::One { parser, input } => {
            let (parser, input) = (named(&parser)?, std::fs::read(input)?);
            search::limit(Duration::ZERO)?;
            trial::note_panics();
            let answer = trial::examine(&parser, &input).map_err(anyhow::Error::msg)?;
            let took = trial::time(&parser, &input).map_err(anyhow::Error::msg)?;
            match answer {
                ParseOutcome::Accepted => println!("accepted, in {took:?}"),
                ParseOutcome::Refused(why) => println!("refused, in {took:?}: {why}"),
            }
            Ok(true)
        }
        Command::Many {
            parser,
            seed,
            duration,
            input,
        } => {
            let parser = named(&parser)?;
            search::limit(duration)?;
            trial::note_panics();
            let (tried, reasons) = search::many(&parser, seed, duration, &input)?;
            println!("{tried} inputs, refused for {reasons} reasons");
            Ok(true)
        }
    }
}

fn texts(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

/// Returns the input as text, or a refusal if it is not UTF-8.
fn text(input: &[u8]) -> Result<&str, ParseOutcome> {
    std::str::from_utf8(input).map_err(|_| ParseOutcome::refused("it is not text"))
}

/// Wraps a check of text as a check of bytes.
fn of_text(check: impl Fn(&str) -> FuzzCheckResult + 'static) -> FuzzCheck {
    Box::new(move |input| match text(input) {
        Ok(text) => check(text),
        Err(refused) => Ok(refused),
    })
}

/// Checks that two values are equal.
fn same<T: PartialEq + Debug>(what: &str, one: &T, other: &T) -> Result<(), String> {
    match one == other {
        true => Ok(()),
        false => Err(format!("{what}: {one:?} became {other:?}")),
    }
}

/// Checks that a parsed value, once displayed, parses to an equal value.
fn read_and_shown<T>(text: &str) -> FuzzCheckResult
where
    T: FromStr<Err: Display> + Display + PartialEq + Debug,
{
    let value: T = match text.parse() {
        Ok(value) => value,
        Err(error) => return Ok(ParseOutcome::refused(error)),
    };
    let shown = value.to_string();
    match shown.parse::<T>() {
        Ok(again) => same("what was shown is read as something else", &value, &again).map(|()| ParseOutcome::Accepted),
        Err(error) => Err(format!("{text:?} is shown as {shown:?}, which is refused: {error}")),
    }
}
