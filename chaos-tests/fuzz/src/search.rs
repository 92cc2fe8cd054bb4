//! Runs many inputs. Each parser runs in its own process, which may crash at any time. So each input is written to a file before it is run.
use std::collections::BTreeSet;
use std::io::{Seek as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::{Resource, Rlimit, Signal, setrlimit};
use tokio::time::Instant;

use crate::mutate::{self, RepeatableInput};
use crate::{FuzzCheckResult, FuzzTarget, ParseOutcome, trial};

/// Maximum size of each pool of inputs that are kept for further mutation. Accepted and rejected inputs have separate pools.
const MAX_KEPT: usize = 2_000;
/// One in this many inputs is also tested for superlinear parse time. That test is much slower than the others.
const GROWTH_TEST_EVERY: u32 = 500;
/// Memory limit of a process. No input is longer than 100 KiB, so a parser that needs more memory is a finding.
const MEMORY: u64 = 1 << 30;
/// Time limit for reducing a failing input to a shorter one that still fails.
const SHORTENING: Duration = Duration::from_secs(5);
/// CPU time that a fuzzing process may use beyond its planned duration before it is killed.
const GRACE: Duration = Duration::from_secs(15);
/// Bytes of an input that are printed.
const PRINTED: usize = 400;

/// Limits the memory and CPU time of this process, for a search of the duration `lasts`.
///
/// # Errors
/// If the system refuses to set the limits.
pub fn limit(lasts: Duration) -> anyhow::Result<()> {
    for (resource, most) in [(Resource::Data, MEMORY), (Resource::Cpu, (lasts + GRACE).as_secs())] {
        let limit = Rlimit {
            current: Some(most),
            maximum: Some(most + 1),
        };
        setrlimit(resource, limit).context("cannot limit memory and time")?;
    }
    Ok(())
}

/// The file to which each input is written before it runs, so that the input survives a crash of the process.
struct Last(std::fs::File);

impl Last {
    fn note(&mut self, input: &[u8]) -> std::io::Result<()> {
        self.0.rewind()?;
        self.0.write_all(input)?;
        self.0.set_len(input.len() as u64)
    }

    fn examine(&mut self, parser: &FuzzTarget, input: &[u8]) -> anyhow::Result<FuzzCheckResult> {
        self.note(input)?;
        Ok(trial::examine(parser, input))
    }
}

/// Runs inputs for `lasts` in this process, which must have called [`limit`]. Writes each input to the file `last` before running it. Returns the
/// number of inputs and the number of distinct refusal reasons.
///
/// # Errors
/// If an input fails. The file `last` then holds that input.
pub fn many(parser: &FuzzTarget, seed: u64, lasts: Duration, last: &Path) -> anyhow::Result<(u64, usize)> {
    let mut last = Last(std::fs::File::create(last)?);
    for seed in &parser.seeds {
        let answer = last.examine(parser, seed)?.map_err(anyhow::Error::msg)?;
        anyhow::ensure!(answer == ParseOutcome::Accepted, "a seed is refused: {answer:?}");
    }
    let mut rng = StdRng::seed_from_u64(seed);
    // Inputs to mutate come from three pools: seeds, accepted inputs, and the first input that was rejected for each reason. Each pool is
    // chosen equally often, so that rare inputs are still picked.
    let mut sources = [parser.seeds.clone(), parser.seeds.clone(), parser.seeds.clone()];
    let (mut reasons, mut tried) = (BTreeSet::new(), 0);
    let start = Instant::now();
    while start.elapsed() < lasts {
        let from = sources.choose(&mut rng).and_then(|source| source.choose(&mut rng));
        let from = from.context("the parser has no seeds")?;
        let input = mutate::changed(&mut rng, from, &parser.seeds, parser.words);
        tried += 1;
        let source = match last.examine(parser, &input)? {
            Ok(ParseOutcome::Accepted) => Some(1),
            Ok(ParseOutcome::Refused(why)) => reasons.insert(form(&why)).then_some(2),
            Err(why) => return Err(shorten(parser, input, why, &mut last)?),
        };
        if rng.random_range(0..GROWTH_TEST_EVERY) == 0
            && let Some(part) = RepeatableInput::of(&mut rng, &input)
        {
            let (short, long) = part.short_and_long();
            last.note(&long)?;
            trial::compare(parser, &short, &long).map_err(|why| anyhow::anyhow!("{why}; \"{}\" is repeated", part.unit.escape_ascii()))?;
        }
        if let Some(source) = source
            && input.len() < 4096
        {
            let kept = &mut sources[source];
            if kept.len() >= MAX_KEPT {
                kept.swap_remove(rng.random_range(0..kept.len()));
            }
            kept.push(input);
        }
    }
    Ok((tried, reasons.len()))
}

/// Removes quoted text and numbers from a refusal reason, so that similar reasons compare equal.
fn form(why: &str) -> String {
    let why = why.replace("\\\\", "").replace("\\\"", "");
    let plain = why.split('"').step_by(2).flat_map(|part| part.split('`').step_by(2));
    plain
        .flat_map(str::chars)
        .filter(|c| c.is_ascii_alphabetic() || *c == ' ')
        .take(400)
        .collect()
}

/// Shrinks an input for as long as it still fails, and returns the failure.
fn shorten(parser: &FuzzTarget, mut input: Vec<u8>, mut why: String, last: &mut Last) -> anyhow::Result<anyhow::Error> {
    let start = Instant::now();
    let mut size = input.len().div_ceil(2);
    while size > 0 {
        let mut at = 0;
        while at < input.len() && start.elapsed() < SHORTENING {
            let end = (at + size).min(input.len());
            let shorter = [&input[..at], &input[end..]].concat();
            match last.examine(parser, &shorter)? {
                Ok(_) => at = end,
                Err(other) => (input, why) = (shorter, other),
            }
        }
        size /= 2;
    }
    last.note(&input)?;
    Ok(anyhow::Error::msg(why))
}

/// The parsers to fuzz, and where findings go.
#[derive(Clone, Debug)]
pub struct FuzzPlan {
    /// The parsers, by name.
    pub parsers: Vec<String>,
    /// The random seed. Equal seeds give equal inputs.
    pub seed: u64,
    /// Total time for all parsers.
    pub lasts: Duration,
    /// Folder for failing inputs.
    pub out: PathBuf,
}

/// Fuzzes the planned parsers on all processors, and prints each result. Returns `true` if there is no finding.
///
/// # Errors
/// If the folder for findings cannot be made.
pub fn all(plan: &FuzzPlan) -> anyhow::Result<bool> {
    std::fs::create_dir_all(&plan.out).with_context(|| format!("cannot make {}", plan.out.display()))?;
    let count = plan.parsers.len();
    let processors = std::thread::available_parallelism().map_or(1, usize::from).min(count);
    let each = plan.lasts.mul_f64(processors as f64 / count.max(1) as f64);
    println!("{count} parsers, {:.1} s each, seed {}", each.as_secs_f64(), plan.seed);
    let (open, failed) = (Mutex::new(plan.parsers.iter()), AtomicUsize::new(0));
    let next = || open.lock().next();
    let work = || {
        while let Some(name) = next() {
            match search(plan, name, each) {
                Ok(told) => println!("   ok      {name}: {told}"),
                Err(why) => {
                    failed.fetch_add(1, Ordering::Relaxed);
                    println!("   FAILED  {name}, seed {}: {why:#}", plan.seed);
                }
            }
        }
    };
    let start = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..processors {
            scope.spawn(work);
        }
    });
    let failed = failed.into_inner();
    println!(
        "\nfuzz result: {}. {} passed; {failed} failed; finished in {:.1}s",
        if failed == 0 { "ok" } else { "FAILED" },
        count - failed,
        start.elapsed().as_secs_f64()
    );
    Ok(failed == 0)
}

/// Fuzzes one parser in a child process. Returns the child's output. If the child finds a failing input, returns an error that describes
/// it.
fn search(plan: &FuzzPlan, name: &str, lasts: Duration) -> anyhow::Result<String> {
    let file = plan.out.join(format!("{name}.input"));
    let output = Command::new(std::env::current_exe()?)
        .args(["many", name, "--seed", &plan.seed.to_string()])
        .args(["--duration", &format!("{}ms", lasts.as_millis()), "--input"])
        .arg(&file)
        .output()?;
    if output.status.success() {
        std::fs::remove_file(&file)?;
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let input = std::fs::read(&file)?;
    anyhow::bail!(
        "{}\n           {} bytes: \"{}\"\n           again: make fuzz PARSER={name} INPUT={}",
        reason(output.status, &output.stderr),
        input.len(),
        input.get(..PRINTED).unwrap_or(&input).escape_ascii(),
        file.display()
    )
}

fn reason(status: ExitStatus, stderr: &[u8]) -> String {
    let said = String::from_utf8_lossy(stderr).trim().to_owned();
    match status.signal() {
        Some(signal) if signal == Signal::XCPU.as_raw() => format!("it takes longer than {GRACE:?}, or does not come to an end"),
        Some(signal) => format!("it ended the process, signal {signal}: {said}"),
        None => said,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_reasons_of_the_same_shape_count_once() {
        assert_eq!(
            form("it's no field: \"a`\\\"1\\\\\" at line 3"),
            form("it's no field: \"b\" at line 77")
        );
        assert_ne!(form("no field \"a\""), form("a field \"a\" is there twice"));
    }

    #[test]
    fn fuzzer_finds_input_that_makes_a_parser_quadratic() {
        // This check is quadratic: it searches the whole remaining input for the end of each bracket.
        let check = |input: &[u8]| {
            let opened = (0..input.len()).filter(|at| input[*at] == b'(');
            std::hint::black_box(opened.filter(|at| input[*at..].contains(&b')')).count());
            Ok(ParseOutcome::Accepted)
        };
        let parser = FuzzTarget {
            seeds: vec![b"a(b)".to_vec()],
            words: "",
            check: Box::new(check),
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        let found = many(&parser, 1, Duration::from_secs(20), file.path()).unwrap_err().to_string();
        assert!(found.starts_with("it takes") && found.ends_with("is repeated"), "{found}");
    }

    #[test]
    fn fuzzer_follows_new_rejection_reasons_to_a_rare_bug() {
        // This parser fails only for one four-byte prefix, and gives a new rejection reason for each correct byte. Without that feedback,
        // random inputs would not find the prefix in 200,000 tries.
        let check = |input: &[u8]| match input {
            [b'%', b'{', b'[', b'(', ..] => Err("found".to_owned()),
            [b'%', b'{', b'[', ..] => Ok(ParseOutcome::refused("third")),
            [b'%', b'{', ..] => Ok(ParseOutcome::refused("second")),
            [b'%', ..] => Ok(ParseOutcome::refused("first")),
            _ => Ok(ParseOutcome::Accepted),
        };
        let parser = FuzzTarget {
            seeds: vec![b"abcdef".to_vec()],
            words: "",
            check: Box::new(check),
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        let found = many(&parser, 1, Duration::from_secs(600), file.path());
        assert_eq!(found.unwrap_err().to_string(), "found");
        assert_eq!(std::fs::read(file.path()).unwrap(), b"%{[(", "the smallest one");
    }
}
