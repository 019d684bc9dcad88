//! Closes the ports of a stopping node, and knows when they are closed.
//!
//! A client whose connection ends may connect again at once. A closed port refuses it, so it knows
//! that its next request was not sent. A port that is about to close accepts it and then resets it,
//! and the outcome of that request is unknown. So no connection is ended while a port is closing.

use tokio::sync::watch;

/// The ports that a stop closes. Each open one holds a receiver of the channel.
#[derive(Default)]
pub(super) struct Ports {
    must_close: watch::Sender<bool>,
}

impl Ports {
    pub(super) fn open(&self) -> OpenPort {
        OpenPort {
            must_close: self.must_close.subscribe(),
        }
    }

    pub(super) async fn close(&self) {
        self.must_close.send_replace(true);
        self.must_close.closed().await;
    }
}

/// A port that the node's stop closes, as [`Drain::open_port`](super::Drain::open_port) returns it.
#[must_use]
pub struct OpenPort {
    must_close: watch::Receiver<bool>,
}

impl OpenPort {
    /// Runs the loop that accepts connections, until the stop closes the ports. `accepting` must
    /// own the listener: the port counts as closed once this future has been dropped.
    pub async fn run(mut self, accepting: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            // If this fails, the node is gone, and its ports close as well.
            _ = self.must_close.wait_for(|must_close| *must_close) => {}
            () = accepting => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn closing_waits_until_the_listener_is_dropped() {
        let ports = Ports::default();
        let (address, listener) = oneshot::channel::<()>();
        let accepting = ports.open().run(listener.map(drop));

        let mut closing = pin!(ports.close());
        assert_eq!(closing.as_mut().now_or_never(), None);
        assert!(!address.is_closed());

        tokio::spawn(accepting);
        closing.await;
        assert!(address.is_closed());
    }
}
