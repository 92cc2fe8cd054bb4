//! The log's writer for simulations. It runs as a task instead of a thread, and its syncs take simulated time. As with the real writer,
//! jobs that arrive during a sync form the next batch.
use tokio::sync::{mpsc, watch};
use ursa_runtime::lease::Deadline;

use super::WalEntry;
use super::handle::gather;
use super::writer::{Job, Op, Writer};

/// Runs the writer as a task.
#[allow(clippy::disallowed_methods, reason = "it ends with the last handle to the log, as the thread does")]
pub(super) fn spawn<E: WalEntry>(writer: Writer<E>, queue: mpsc::Receiver<Job<E>>, running: watch::Sender<()>) {
    tokio::spawn(run(writer, queue, running));
}

async fn run<E: WalEntry>(mut writer: Writer<E>, mut queue: mpsc::Receiver<Job<E>>, running: watch::Sender<()>) {
    let limit = writer.options.batch_bytes;
    while let Some(first) = queue.recv().await {
        let jobs = gather(first, &mut queue, limit);
        let closes = jobs.iter().any(|job| matches!(job.op, Op::Close));
        if let Some(time) = writer.disk.sync_time() {
            Deadline::after(time).passed().await;
        }
        writer.process(jobs);
        if closes {
            break;
        }
    }
    drop(writer.guard.take());
    drop(running);
}
