//! Writes the messages of `cirrus dev` to standard error, on a thread of its own.
//!
//! A write blocks if nobody reads the pipe, or if the terminal is paused. `cirrus dev` must still
//! answer other commands, deploy and stop. So messages wait in a queue, and are dropped and counted
//! while that queue is full.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cirrus_proto::counted;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// Maximum number of messages that wait to be written.
const QUEUE_MESSAGES_MAX: usize = 1024;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Terminal {
    queue: mpsc::Sender<Job>,
    /// The number of dropped messages that have not been reported yet.
    dropped: Arc<AtomicU64>,
}

enum Job {
    Write(String),
    /// Confirms that all earlier messages are written.
    Confirm(oneshot::Sender<()>),
}

impl Terminal {
    /// Starts the thread that writes to `stream`.
    pub(super) fn start(stream: impl Write + Send + 'static) -> io::Result<Terminal> {
        let (queue, jobs) = mpsc::channel(QUEUE_MESSAGES_MAX);
        let dropped = Arc::new(AtomicU64::new(0));
        let terminal = Terminal {
            queue,
            dropped: dropped.clone(),
        };

        std::thread::Builder::new()
            .name("terminal".to_owned())
            .spawn(move || write_jobs(stream, jobs, &dropped))?;
        Ok(terminal)
    }

    /// Prints a message, which may have several lines. Never waits.
    pub(super) fn report(&self, text: impl Into<String>) {
        if self.queue.try_send(Job::Write(text.into())).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until the messages so far are written, but at most [`FLUSH_TIMEOUT`].
    pub(super) async fn flush(&self) {
        let written = async {
            let (confirm, confirmed) = oneshot::channel();
            self.queue.send(Job::Confirm(confirm)).await.ok()?;
            confirmed.await.ok()
        };
        // If standard error is closed or unread, there is no place to report that.
        let _ = timeout(FLUSH_TIMEOUT, written).await;
    }
}

/// Ends if the stream is closed. Later messages are then lost, but the cluster keeps running.
fn write_jobs(
    mut stream: impl Write,
    mut jobs: mpsc::Receiver<Job>,
    dropped: &AtomicU64,
) -> io::Result<()> {
    while let Some(job) = jobs.blocking_recv() {
        let count = dropped.swap(0, Ordering::Relaxed);
        if count > 0 {
            let messages = counted(count, "message");
            writeln!(stream, "... {messages} dropped: the output was not read")?;
        }

        match job {
            // With a single write, other programs' output does not land within a line.
            Job::Write(text) => stream.write_all(format!("{text}\n").as_bytes())?,
            Job::Confirm(confirm) => {
                // The flush may have stopped waiting.
                let _ = confirm.send(());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_that_nobody_reads_blocks_nothing_and_its_loss_is_counted() -> io::Result<()> {
        let (reader, writer) = io::pipe()?;
        let terminal = Terminal::start(writer)?;
        let message = "x".repeat(1024);
        let sent = 4 * QUEUE_MESSAGES_MAX;
        for _ in 0..sent {
            terminal.report(message.as_str());
        }
        drop(terminal);

        let printed = io::read_to_string(reader)?;
        let written = printed.lines().filter(|line| *line == message).count();
        let counts = printed.split_whitespace().flat_map(str::parse::<usize>);
        assert!(written < sent);
        assert_eq!(written + counts.sum::<usize>(), sent);
        Ok(())
    }
}
