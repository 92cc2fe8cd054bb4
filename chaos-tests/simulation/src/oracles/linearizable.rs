//! Oracle: linearizability per key. The operations on a key must have an order that agrees with real time and explains every answer. A
//! write with an unknown outcome may take effect at any time after it was sent, or never.
//!
//! The search follows Wing and Gong, "Testing and Verifying Concurrent Objects" (1993), with the cache of visited states from Lowe,
//! "Testing for linearizability" (2017).
use std::collections::{BTreeMap, HashSet};

use crate::judge::ViolationCollector;

/// Content of a register; `None` if it does not exist.
pub type RegisterValue = Option<u64>;

/// Kind of operation, with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterAction {
    /// A delete is a write of `None`.
    Write(RegisterValue),
    Read(RegisterValue),
}

/// One read or write of one key. Its call and return times come from one counter for the whole run, so no two times are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegisterOperation {
    pub action: RegisterAction,
    pub called: u64,
    /// When the operation returned, or `None` if its outcome is unknown.
    pub returned: Option<u64>,
}

/// Maximum number of steps in the search for a linear order. After that, the verdict is `Undecided`. No history has come close to this
/// limit.
const MAX_STEPS: u64 = 1_000_000;

/// Result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinearizabilityResult {
    Linearizable,
    Not,
    /// The search took too many steps.
    Undecided,
}

/// Judges the histories of all keys.
pub fn judge(histories: BTreeMap<String, Vec<RegisterOperation>>, judge: &ViolationCollector) {
    for (key, history) in histories {
        let all = history.len();
        match check(history.clone()) {
            LinearizabilityResult::Linearizable => {}
            LinearizabilityResult::Not => {
                let window = smallest_prefix(&history);
                judge.report(
                    "linearizable",
                    format!("{key}: no order explains its {all} operations; the last of the shortest prefix: {window:?}"),
                );
            }
            LinearizabilityResult::Undecided => judge.report("linearizable", format!("{key}: undecided after {MAX_STEPS} steps")),
        }
    }
}

/// Returns the last operations of the shortest prefix of the history that is not linearizable. Operations are ordered by their time of
/// return.
fn smallest_prefix(history: &[RegisterOperation]) -> Vec<RegisterOperation> {
    let mut ends: Vec<u64> = history.iter().filter_map(|op| op.returned).collect();
    ends.sort_unstable();
    let cut = |end: u64| -> Vec<RegisterOperation> {
        let known = history.iter().filter(|op| op.called <= end);
        known
            .map(|op| match (op.action, op.returned) {
                (_, Some(at)) if at <= end => *op,
                _ => RegisterOperation { returned: None, ..*op },
            })
            .filter(|op| op.returned.is_some() || matches!(op.action, RegisterAction::Write(_)))
            .collect()
    };
    let bad = ends.partition_point(|end| check(cut(*end)) == LinearizabilityResult::Linearizable);
    let mut shown = ends.get(bad).map(|end| cut(*end)).unwrap_or_default();
    shown.sort_by_key(|op| op.returned.unwrap_or(op.called));
    shown.split_off(shown.len().saturating_sub(8))
}

/// Removes the operations that cannot affect the verdict: reads without a response, and writes without a response whose value was never
/// read.
fn prune(history: Vec<RegisterOperation>) -> Vec<RegisterOperation> {
    let read: HashSet<RegisterValue> = history
        .iter()
        .filter_map(|op| match op.action {
            RegisterAction::Read(value) if op.returned.is_some() => Some(value),
            _ => None,
        })
        .collect();
    let matters = |op: &RegisterOperation| match (op.action, op.returned) {
        (_, Some(_)) => true,
        (RegisterAction::Write(value), None) => read.contains(&value),
        (RegisterAction::Read(_), None) => false,
    };
    history.into_iter().filter(matters).collect()
}

/// Checks whether the history of one register is linearizable. The register does not exist at the start of the history.
pub fn check(history: Vec<RegisterOperation>) -> LinearizabilityResult {
    let mut history = prune(history);
    history.sort_by_key(|op| op.called);
    let ends: Vec<u64> = history.iter().map(|op| op.returned.unwrap_or(u64::MAX)).collect();
    let mut search = Search {
        done: vec![0; history.len().div_ceil(64)],
        history,
        ends,
        first: 0,
        seen: HashSet::new(),
    };
    search.run()
}

struct Search {
    /// The operations, sorted by the time of their call.
    history: Vec<RegisterOperation>,
    ends: Vec<u64>,
    /// One bit per operation: whether the search has put it into the linear order.
    done: Vec<u64>,
    /// All operations before this index are already in the linear order.
    first: usize,
    seen: HashSet<(Vec<u64>, RegisterValue)>,
}

impl Search {
    fn is_done(&self, nth: usize) -> bool {
        self.done.get(nth / 64).is_some_and(|word| word >> (nth % 64) & 1 == 1)
    }

    fn flip(&mut self, nth: usize) {
        if let Some(word) = self.done.get_mut(nth / 64) {
            *word ^= 1 << (nth % 64);
        }
        self.first = self.first.min(nth);
        while self.is_done(self.first) {
            self.first += 1;
        }
    }

    /// Returns the operations that may be linearized next, ordered by time of return. An operation qualifies if it was called before every
    /// other remaining operation returned.
    fn next(&self) -> Vec<usize> {
        let mut earliest = u64::MAX;
        let mut found = Vec::new();
        for nth in self.first..self.history.len() {
            let (Some(op), Some(end)) = (self.history.get(nth), self.ends.get(nth)) else {
                break;
            };
            if op.called > earliest {
                break;
            }
            if !self.is_done(nth) {
                earliest = earliest.min(*end);
                found.push(nth);
            }
        }
        found.retain(|nth| self.history.get(*nth).is_some_and(|op| op.called <= earliest));
        found.sort_by_key(|nth| self.ends.get(*nth).copied());
        found
    }

    /// Depth-first search without recursion, because histories are long.
    fn run(&mut self) -> LinearizabilityResult {
        let open = self.ends.iter().filter(|end| **end != u64::MAX).count();
        let (mut value, mut left, mut steps) = (None, open, 0_u64);
        // The search stack: `chosen` holds each linearized operation and the register's value before it, and `choices` holds the
        // alternatives.
        let mut chosen: Vec<(usize, RegisterValue)> = Vec::new();
        let mut choices = vec![self.next()];
        loop {
            if left == 0 {
                return LinearizabilityResult::Linearizable;
            }
            steps += 1;
            if steps > MAX_STEPS {
                return LinearizabilityResult::Undecided;
            }
            let mut step = None;
            if let Some(candidates) = choices.last_mut() {
                candidates.reverse();
                while let Some(nth) = candidates.pop() {
                    let after = match self.history.get(nth).map(|op| op.action) {
                        Some(RegisterAction::Write(new)) => new,
                        Some(RegisterAction::Read(read)) if read == value => value,
                        _ => continue,
                    };
                    step = Some((nth, after));
                    break;
                }
                candidates.reverse();
            }
            match step {
                Some((nth, after)) => {
                    self.flip(nth);
                    if self.seen.insert((self.done.clone(), after)) {
                        chosen.push((nth, value));
                        value = after;
                        left -= usize::from(self.ends.get(nth) != Some(&u64::MAX));
                        choices.push(self.next());
                    } else {
                        self.flip(nth);
                    }
                }
                None => {
                    choices.pop();
                    let Some((nth, before)) = chosen.pop() else {
                        return LinearizabilityResult::Not;
                    };
                    self.flip(nth);
                    value = before;
                    left += usize::from(self.ends.get(nth) != Some(&u64::MAX));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(action: RegisterAction, called: u64, returned: u64) -> RegisterOperation {
        RegisterOperation {
            action,
            called,
            returned: (returned != 0).then_some(returned),
        }
    }

    fn write(value: u64, called: u64, returned: u64) -> RegisterOperation {
        op(RegisterAction::Write(Some(value)), called, returned)
    }

    fn delete(called: u64, returned: u64) -> RegisterOperation {
        op(RegisterAction::Write(None), called, returned)
    }

    fn read(value: u64, called: u64, returned: u64) -> RegisterOperation {
        op(RegisterAction::Read((value != 0).then_some(value)), called, returned)
    }

    #[test]
    fn linearizable_histories_pass() {
        let good: [Vec<RegisterOperation>; 9] = [
            vec![],
            vec![read(0, 1, 2), write(1, 3, 4), read(1, 5, 6)],
            // A read that is concurrent with a write may return the old or the new value.
            vec![write(1, 1, 10), read(0, 2, 3), read(1, 4, 5), read(1, 11, 12)],
            // Two concurrent writes may take effect in either order.
            vec![write(1, 1, 10), write(2, 2, 9), read(1, 11, 12)],
            vec![write(1, 1, 10), write(2, 2, 9), read(2, 11, 12)],
            // A write with an unknown outcome may take effect late, or never.
            vec![write(1, 1, 0), write(2, 2, 3), read(2, 4, 5), read(1, 6, 7)],
            vec![write(1, 1, 0), write(2, 2, 3), read(2, 4, 5), read(2, 6, 7)],
            vec![write(1, 1, 2), delete(3, 0), read(1, 4, 5), read(0, 6, 7), read(0, 8, 9)],
            vec![write(1, 1, 2), delete(3, 4), read(0, 5, 6), write(2, 7, 8), read(2, 9, 10)],
        ];
        for history in good {
            assert_eq!(check(history.clone()), LinearizabilityResult::Linearizable, "{history:?}");
        }
    }

    #[test]
    fn non_linearizable_histories_fail() {
        let bad: [Vec<RegisterOperation>; 9] = [
            // A value that was never written.
            vec![read(7, 1, 2)],
            // An acknowledged write that was lost.
            vec![write(1, 1, 2), read(0, 3, 4)],
            vec![write(1, 1, 2), write(2, 3, 4), read(1, 5, 6)],
            // An old value after a newer one.
            vec![write(1, 1, 10), read(1, 2, 3), read(0, 4, 5)],
            vec![write(1, 1, 2), write(2, 3, 20), read(2, 4, 5), read(1, 6, 7)],
            // A deleted value that reappears.
            vec![write(1, 1, 2), delete(3, 4), read(1, 5, 6)],
            // Readers see two concurrent writes in different orders.
            vec![write(1, 1, 10), write(2, 2, 11), read(1, 12, 13), read(2, 14, 15), read(1, 16, 17)],
            // A write with an unknown outcome took effect, was overwritten, and then reappeared.
            vec![write(1, 1, 0), read(1, 2, 3), write(2, 4, 5), read(1, 6, 7)],
            // A value that was read before it was written.
            vec![read(1, 1, 2), write(1, 3, 4)],
        ];
        for history in bad {
            assert_eq!(check(history.clone()), LinearizabilityResult::Not, "{history:?}");
            assert!(!smallest_prefix(&history).is_empty());
        }
    }

    /// Checks that a long history of a correct register is linearizable, and that it is not after one response is falsified.
    #[test]
    fn long_history_passes_until_one_response_is_falsified() {
        use rand::rngs::StdRng;
        use rand::{RngExt, SeedableRng};
        for seed in 0..40 {
            let mut rng = StdRng::seed_from_u64(seed);
            let (mut value, mut history) = (None, Vec::new());
            for n in 1..=600_u64 {
                // Operation `n` takes effect at time `100 * n`. It is called a random time before that, and returns a random time after
                // that.
                let called = (100 * n).saturating_sub(rng.random_range(1..400)) * 1000 + n;
                let returned = (100 * n + rng.random_range(1..400)) * 1000 + n;
                let action = match rng.random_range(0..10_u8) {
                    0 => RegisterAction::Write(None),
                    1..4 => RegisterAction::Write(Some(n)),
                    _ => RegisterAction::Read(value),
                };
                if let RegisterAction::Write(new) = action {
                    value = new;
                }
                let unknown = matches!(action, RegisterAction::Write(_)) && rng.random_range(0..30_u8) == 0;
                history.push(RegisterOperation {
                    action,
                    called,
                    returned: (!unknown).then_some(returned),
                });
            }
            assert_eq!(check(history.clone()), LinearizabilityResult::Linearizable, "seed {seed}");
            let nth = history.iter().rposition(|op| matches!(op.action, RegisterAction::Read(_))).unwrap();
            history[nth].action = RegisterAction::Read(Some(1_000_000));
            // Accept `Undecided` too: the oracle also reports a search that gave up as a failure.
            assert_ne!(check(history), LinearizabilityResult::Linearizable, "seed {seed}");
        }
    }
}
