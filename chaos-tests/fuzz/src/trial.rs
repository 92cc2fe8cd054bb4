//! Runs a parser on one input, and detects a panic, a broken rule, or time that grows faster than the input.
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use parking_lot::Mutex;

use crate::{FuzzCheckResult, FuzzTarget};

/// Maximum factor by which the parse time may grow when the input is ten times as long. It is above 10 to allow for caches and the
/// allocator. Quadratic growth would give 100.
const SLOWER: u32 = 30;
/// Minimum parse time for the growth test. Shorter times are too noisy, and are ignored.
const MEASURABLE: Duration = Duration::from_millis(5);
/// Number of times that the short and the long input are run before the parser counts as slow. The best time of each input is used.
const RUNS: usize = 4;

/// The location and message of the last panic.
static PANIC: Mutex<String> = Mutex::new(String::new());

/// Installs a hook that records panics for [`examine`] instead of printing them.
pub fn note_panics() {
    std::panic::set_hook(Box::new(|panic| *PANIC.lock() = panic.to_string()));
}

/// Runs the check of `parser` with `input`.
///
/// # Errors
/// If the parser panics or breaks a rule.
pub fn examine(parser: &FuzzTarget, input: &[u8]) -> FuzzCheckResult {
    let checked = catch_unwind(AssertUnwindSafe(|| (parser.check)(input)));
    checked.unwrap_or_else(|_| Err(format!("it panics: {}", PANIC.lock())))
}

/// Checks that the parse time does not grow much faster than the input. `long` is an input like `short`, but ten times as long.
///
/// # Errors
/// If the time grows too fast, or an input fails its check.
pub fn compare(parser: &FuzzTarget, short: &[u8], long: &[u8]) -> Result<(), String> {
    let (mut for_short, mut for_long) = (Duration::MAX, Duration::MAX);
    for _ in 0..RUNS {
        for_long = for_long.min(time(parser, long)?);
        if for_long < MEASURABLE {
            return Ok(());
        }
        for_short = for_short.min(time(parser, short)?);
        if for_long <= for_short * SLOWER {
            return Ok(());
        }
    }
    Err(format!(
        "it takes {for_short:?} for {} bytes, and {for_long:?} for {}",
        short.len(),
        long.len()
    ))
}

/// Measures the CPU time of the check, which does not depend on the machine's load.
///
/// # Errors
/// If the input fails its check.
pub fn time(parser: &FuzzTarget, input: &[u8]) -> Result<Duration, String> {
    let start = processor_time();
    examine(parser, input)?;
    Ok(processor_time().saturating_sub(start))
}

/// Returns the CPU time of this thread, or 0 if the kernel does not report it.
/// Source: <https://docs.rs/procfs/latest/procfs/process/struct.Schedstat.html>.
fn processor_time() -> Duration {
    // Yield first: the kernel updates the counter when it schedules, and otherwise only every few milliseconds.
    std::thread::yield_now();
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanoseconds = text.split(' ').next().and_then(|first| first.parse().ok());
    nanoseconds.map(Duration::from_nanos).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ParseOutcome;

    fn parser(check: impl Fn(&[u8]) -> FuzzCheckResult + 'static) -> FuzzTarget {
        FuzzTarget {
            seeds: Vec::new(),
            words: "",
            check: Box::new(check),
        }
    }

    #[test]
    fn panics_and_broken_rules_are_findings() {
        let good = parser(|input| Ok(ParseOutcome::refused(input.len())));
        assert_eq!(examine(&good, b"abc"), Ok(ParseOutcome::Refused("3".to_owned())));
        let panics = parser(|input| Ok(ParseOutcome::refused(input[7])));
        assert!(examine(&panics, b"abc").unwrap_err().starts_with("it panics"));
        let rule = parser(|_| Err("a rule".to_owned()));
        assert_eq!(examine(&rule, b"abc"), Err("a rule".to_owned()));
    }

    #[test]
    fn linear_parse_time_passes_and_quadratic_fails() {
        let (short, long) = ([b'a'; 1_000], [b'a'; 10_000]);
        let count = |input: &[u8], least: u8| input.iter().filter(|byte| std::hint::black_box(**byte) > least).count();
        let linear = parser(move |input| Ok(ParseOutcome::refused((0..2_000).map(|_| count(input, b'b')).sum::<usize>())));
        assert_eq!(compare(&linear, &short, &long), Ok(()));
        let square = parser(move |input| Ok(ParseOutcome::refused(input.iter().map(|least| count(input, *least)).sum::<usize>())));
        assert!(compare(&square, &short, &long).unwrap_err().starts_with("it takes"));
    }
}
