//! Oracle: nothing panics, even if the panic is caught. Each run has a thread of its own, so its panics are told apart by the thread.
use std::cell::RefCell;
use std::sync::Once;

use crate::judge::ViolationCollector;

thread_local! {
    static SEEN: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Records panics from now on instead of printing them.
pub fn watch() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if WATCHED.get() {
                SEEN.with_borrow_mut(|seen| seen.push(info.to_string().replace('\n', " ")));
            } else {
                usual(info);
            }
        }));
    });
    WATCHED.set(true);
}

thread_local! {
    static WATCHED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Reports the panics of this thread.
pub fn report(judge: &ViolationCollector) {
    for text in SEEN.with_borrow_mut(std::mem::take) {
        judge.report("panics", text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::SimulationTrace;

    #[tokio::test]
    async fn oracle_detects_a_caught_panic() {
        let judge = ViolationCollector::new(SimulationTrace::new(1));
        watch();
        let _ = std::panic::catch_unwind(|| panic!("of this test"));
        report(&judge);
        assert!(judge.findings()[0].what.contains("of this test"));
        WATCHED.set(false);
    }
}
