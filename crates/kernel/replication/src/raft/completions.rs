//! Passes completions (callbacks for finished writes) from the log's writer thread to the runtime,
//! so that each fsync wakes the runtime only once.
//!
//! After an fsync, every group whose entries were written must be notified. If the writer thread
//! notified each group itself, each notification would cost a system call.

use tokio::sync::mpsc;

type Completion = Box<dyn FnOnce() + Send>;

/// The writer thread's queue of completions. It needs no limit of its own, since the log's queue
/// limits the number of writes.
#[derive(Clone)]
pub(crate) struct Completions(mpsc::UnboundedSender<Completion>);

impl Completions {
    /// Starts a task on the current runtime that runs completions in order until every clone of the
    /// returned queue has been dropped.
    pub(crate) fn start() -> Self {
        let (sender, mut completions) = mpsc::unbounded_channel::<Completion>();
        tokio::spawn(async move {
            while let Some(complete) = completions.recv().await {
                complete();
            }
        });
        Completions(sender)
    }

    /// Queues `complete` to run soon. Drops it if the runtime has stopped.
    pub(crate) fn run(&self, complete: impl FnOnce() + Send + 'static) {
        let _ = self.0.send(Box::new(complete));
    }
}
