//! Stops a replica's group and executor, and notices if they end by themselves.

use std::fmt::Display;
use std::sync::atomic::Ordering;

use openraft::errors::Fatal;

use crate::shard::Shard;
use crate::shard::mailbox::Message;

/// Returns why a Raft group has ended, in words for an operator. openraft puts the names of its own
/// types before a storage error's text, and has no accessor for that text.
pub(super) fn describe_fatal(fatal: &impl Display) -> String {
    let text = fatal.to_string();
    match text.split_once("std::io::error::Error: ") {
        Some((_type_names, cause)) => cause.to_owned(),
        None => text,
    }
}

impl Shard {
    /// Waits until the group or its executor ends. Returns the reason, or `None` if it was stopped
    /// on purpose.
    pub(crate) async fn failed(&self) -> Option<String> {
        // The channel closes when openraft's core ends, even if the core panics. So do openraft's
        // own channels, but they would wake this task for each entry.
        let mut leader = self.leader();
        let core_ended = async { while leader.changed().await.is_ok() {} };
        let executor_ended = self.mailbox.closed();
        let only_executor_ended = tokio::select! {
            () = core_ended => false,
            () = executor_ended => true,
        };

        if self.is_stopping() {
            return None;
        }
        if only_executor_ended {
            return Some("its executor ended".to_owned());
        }

        // Any request to a core that has ended returns the reason why.
        match self.group.with_raft_state(|_| ()).await {
            Err(Fatal::Stopped) if self.is_stopping() => None,
            // After a panic in the state machine, openraft stops as if it had been asked to.
            Err(Fatal::Stopped) => Some("its state machine ended".to_owned()),
            Err(fatal) => Some(describe_fatal(&fatal)),
            Ok(()) => Some("the Raft task stopped reporting its state".to_owned()),
        }
    }

    /// Whether the group has been told to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Stops the group, or what is left of a failed one. The simulator uses this to let one replica
    /// fall behind the others on its node.
    pub async fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        self.mailbox.tell(Message::Stop);

        let executor = self.executor_task.lock().take();
        if let Some(executor) = executor
            && let Err(error) = executor.await
        {
            tracing::error!(
                shard = self.id,
                %error,
                "the shard's executor had panicked; this is a bug in Cirrus, please report it"
            );
        }

        if let Err(error) = self.group.try_shutdown().await {
            tracing::error!(
                shard = self.id,
                %error,
                "the shard's Raft group did not stop cleanly; this is a bug in Cirrus, please \
                 report it"
            );
        }

        self.followers.end_streams();
        // A restarted group may split the same state while reads that began on this one are still
        // running.
        self.splits.forget();
    }
}
