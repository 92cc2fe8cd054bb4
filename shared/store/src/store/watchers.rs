//! Wakes a subscriber only for the changes that it cares about.
//!
//! A control plane has a dozen tasks that follow a few resources each. Waking them all costs more than applying a write.
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use ursa_model::Kind;
use ursa_runtime::lease::Deadline;
use ursa_runtime::tasks::{TaskExitPolicy, TaskGroup};
use ursa_state::{Revision, StoreView};

use super::Store;

/// How long [`Store::hold_watches`] keeps the watches of a failed store open, if nothing stops the process.
const GRACE: Duration = Duration::from_secs(5);

/// Decides whether a view has news for a subscriber that has seen the given revision.
type Filter = Box<dyn Fn(&StoreView, Revision) -> bool + Send>;

/// The subscribers that want only some changes.
pub(crate) struct Watchers {
    filtered: Mutex<Vec<(Filter, watch::Sender<StoreView>)>>,
    /// Keeps the watch of all changes open as long as the filtered ones.
    _unfiltered: watch::Sender<StoreView>,
}

impl Watchers {
    pub(crate) fn new(unfiltered: watch::Sender<StoreView>) -> Self {
        Self {
            filtered: Mutex::default(),
            _unfiltered: unfiltered,
        }
    }

    /// Gives every subscriber the view, and wakes those for which it has news.
    pub(crate) fn publish(&self, view: &StoreView) {
        self.filtered.lock().retain(|(has_news, sender)| {
            sender.send_if_modified(|known| {
                let before = std::mem::replace(known, view.clone());
                before.history_id() != view.history_id() || has_news(view, before.revision())
            });
            !sender.is_closed()
        });
    }
}

impl Store {
    /// Keeps the watches of views open after a failure of the store, until `tasks` are cancelled. A task that sees its watch close ends, and
    /// the process would otherwise blame that task.
    pub fn hold_watches(&self, tasks: &TaskGroup) {
        let (watchers, mut level) = (self.inner.watchers.upgrade(), self.inner.level.clone());
        let hold = async move {
            // This watch closes with the state machine.
            while level.changed().await.is_ok() {}
            Deadline::after(GRACE).passed().await;
            drop(watchers);
        };
        let closing = self.inner.closing.clone();
        tasks.spawn("store-watches", TaskExitPolicy::Ignore, |cancel| {
            crate::background::until(cancel, closing, hold)
        });
    }

    /// Like [`Store::subscribe`], but the watch reports a change only if `has_news` says so for the new view and the revision before it.
    /// The watch always holds the newest view. `has_news` runs for every write, so it must be quick and must not call the store.
    ///
    /// Drop your copy of a view before you wait: it keeps all resources and the whole history of its revision in memory.
    pub fn subscribe_if(&self, has_news: impl Fn(&StoreView, Revision) -> bool + Send + 'static) -> watch::Receiver<StoreView> {
        // Without a state machine, the ordinary watch is closed too.
        let Some(watchers) = self.inner.watchers.upgrade() else {
            return self.subscribe();
        };
        // Read the view under the lock, so that no later one is published unseen.
        let mut all = watchers.filtered.lock();
        let (sender, views) = watch::channel(self.view());
        all.retain(|(_, sender)| !sender.is_closed());
        all.push((Box::new(has_news), sender));
        views
    }

    /// Like [`Store::subscribe_if`], for the changes of resources of these kinds.
    pub fn subscribe_to(&self, kinds: &'static [Kind]) -> watch::Receiver<StoreView> {
        self.subscribe_if(move |view, seen| {
            let Ok(later) = view.changes_since(seen) else { return true };
            later
                .flat_map(|revision| &revision.changes)
                .any(|change| kinds.contains(&change.key.kind()))
        })
    }
}
