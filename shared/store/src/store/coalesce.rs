//! Combines concurrent identical requests. The first caller sends a request at once. Callers that arrive while that request is in flight
//! share the next request. So every caller gets the response to a request that was sent after its call.
use std::future::Future;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};

type Answer<T> = Shared<BoxFuture<'static, T>>;

/// Combines concurrent requests of one kind, so that only one request runs at a time.
pub(super) struct Coalescer<T: Clone> {
    turn: tokio::sync::Mutex<()>,
    /// The next request. It was not sent yet and can still be joined.
    next: parking_lot::Mutex<Option<Answer<T>>>,
}

impl<T: Clone> Default for Coalescer<T> {
    fn default() -> Self {
        Self {
            turn: tokio::sync::Mutex::default(),
            next: parking_lot::Mutex::default(),
        }
    }
}

impl<T: Clone + Send + Sync + 'static> Coalescer<T> {
    /// Returns the response to the next request that is sent. Calls `ask` to create that request only if no other caller is waiting for it
    /// yet. If a caller's future is dropped, the other callers continue the request.
    pub(super) fn join<F>(self: &Arc<Self>, ask: impl FnOnce() -> F) -> Answer<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut next = self.next.lock();
        if let Some(next) = &*next {
            return next.clone();
        }
        let (share, question) = (self.clone(), ask());
        let asking = async move {
            let _turn = share.turn.lock().await;
            // The request is sent now, so later callers need another one.
            share.next.lock().take();
            question.await
        };
        let asking = asking.boxed().shared();
        *next = Some(asking.clone());
        asking
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::Semaphore;

    use super::*;

    /// A fake request that waits for a permit, and then returns its own sequence number.
    fn asked(count: &Arc<AtomicU32>, let_go: &Arc<Semaphore>) -> impl Future<Output = u32> + Send + use<> {
        let (count, let_go) = (count.clone(), let_go.clone());
        async move {
            let number = count.fetch_add(1, Ordering::SeqCst) + 1;
            let_go.acquire().await.unwrap().forget();
            number
        }
    }

    #[tokio::test]
    async fn callers_that_arrive_during_a_request_share_the_next_one() {
        let (share, count, let_go) = (Arc::new(Coalescer::default()), Arc::default(), Arc::new(Semaphore::new(0)));
        let mut first = share.join(|| asked(&count, &let_go));
        assert!((&mut first).now_or_never().is_none());
        assert_eq!(count.load(Ordering::SeqCst), 1);
        let mut others: Vec<_> = (0..10).map(|_| share.join(|| asked(&count, &let_go))).collect();
        assert!(others.iter_mut().all(|other| other.now_or_never().is_none()));
        let_go.add_permits(1);
        assert_eq!(first.await, 1);
        // The caller that would have sent the request is dropped. The others still get their answer.
        drop(others.swap_remove(0));
        let_go.add_permits(1);
        assert_eq!(futures::future::join_all(others).await, [2; 9]);
        assert_eq!(count.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn request_without_callers_blocks_nobody() {
        let (share, count, let_go) = (Arc::new(Coalescer::default()), Arc::default(), Arc::new(Semaphore::new(2)));
        drop(share.join(|| asked(&count, &let_go)));
        let mut half = share.join(|| asked(&count, &Arc::new(Semaphore::new(0))));
        assert_eq!((&mut half).now_or_never(), Some(1), "it takes up the one that was never asked");
        assert_eq!(share.join(|| asked(&count, &let_go)).await, 2);
    }
}
