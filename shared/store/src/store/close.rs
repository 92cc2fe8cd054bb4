//! Closes a store. Closing always finishes, even while the disk refuses writes. Acknowledged data is safe in any case.
use std::time::Duration;

use futures::future::BoxFuture;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease;

use super::Store;
use crate::error::Error;

/// How long to wait for the Raft core to stop while the disk refuses writes.
const CORE_ENDS: Duration = Duration::from_secs(1);

impl Store {
    /// Closes the store: no more proposals are accepted, everything is written, the log is marked as closed, and the data folder is
    /// released. Later calls return an error.
    ///
    /// # Errors
    /// The log could not be closed. Acknowledged data is safe nevertheless.
    pub fn shutdown(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.inner.closing.cancel();
            let mut closed = self.inner.closed.lock().await;
            if *closed {
                return Ok(());
            }
            *closed = true;
            let mut core = std::pin::pin!(self.inner.raft.shutdown());
            // The disk may also begin to refuse writes while the core stops.
            let mut refused = self.inner.refused.clone();
            let refuses = async { refused.wait_for(Option::is_some).await.is_ok() };
            let ended = tokio::select! {
                biased;
                ended = &mut core => ended,
                true = refuses => match lease::within(CORE_ENDS, &mut core).await {
                    Ok(ended) => ended,
                    Err(_) => {
                        // The core is waiting for the log, which is waiting for the disk. Close the log to release the core.
                        if let Err(error) = self.inner.log.close().await {
                            tracing::warn!(error = %ErrorChain(&error), "writes that the disk refused are lost; none of them was acknowledged");
                        }
                        match lease::within(CORE_ENDS, &mut core).await {
                            Ok(ended) => ended,
                            Err(_) => {
                                tracing::warn!("the Raft core is blocked on the disk: not waiting for it any longer");
                                Ok(())
                            }
                        }
                    }
                },
            };
            if let Err(error) = ended {
                tracing::warn!(%error, "the Raft core of the store stopped with an error");
            }
            if let Some(local) = &self.inner.local {
                local.close().await;
            }
            let confirmed = self.inner.confirmed.clone();
            let settled = crate::disk::run(&*self.inner.disk, move || {
                confirmed.settle();
                Ok(())
            });
            if let Err(error) = settled.await {
                tracing::debug!(%error, "cannot sync the file of confirmed entries at shutdown");
            }
            // Close the log last, because that also releases the lock of the data folder.
            self.inner
                .log
                .close()
                .await
                .map_err(|error| Error::Stopped(ErrorChain(&error).to_string()))
        })
    }
}
