//! Determines whether a failed request may have been processed.

use std::error::Error as _;
use std::io;

use tonic::Status;

/// Whether the request was certainly not processed: no connection was made, the connection was
/// closing, or the peer reported that it ignored the request. Such a request is safe to send again.
/// Returns false for statuses that the peer sent.
pub fn was_never_sent(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<h2::Error>() {
            // RFC 9113, sections 6.8 and 8.7: a GOAWAY from the peer only fails streams that were
            // not processed. A GOAWAY that this side has sent fails all streams.
            let was_going_away = error.is_go_away() && error.is_remote();
            return was_going_away || error.reason() == Some(h2::Reason::REFUSED_STREAM);
        }

        // hyper reports this for requests that were still queued when the connection closed.
        let was_still_queued = error
            .downcast_ref::<hyper::Error>()
            .is_some_and(hyper::Error::is_canceled);
        let was_refused = error
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
        if was_still_queued || was_refused || error.is::<tonic::ConnectError>() {
            return true;
        }

        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_request_that_nobody_took_on_was_never_sent() {
        let of = |error: Box<dyn std::error::Error + Send + Sync>| {
            was_never_sent(&Status::from_error(error))
        };
        assert!(of(Box::new(h2::Error::from(h2::Reason::REFUSED_STREAM))));
        assert!(of(Box::new(io::Error::from(
            io::ErrorKind::ConnectionRefused
        ))));
        assert!(!of(Box::new(h2::Error::from(h2::Reason::INTERNAL_ERROR))));
        assert!(!of(Box::new(io::Error::from(
            io::ErrorKind::ConnectionReset
        ))));
        assert!(!was_never_sent(&Status::unavailable("a proxy's")));
    }

    #[tokio::test]
    async fn without_a_connection_nothing_was_sent() {
        // Nothing listens at the first address. The second one is reserved for documentation, so
        // packets never arrive there.
        for address in ["http://127.0.0.1:1", "http://192.0.2.1:7100"] {
            let endpoint = tonic::transport::Endpoint::from_static(address)
                .connect_timeout(Duration::from_millis(50));
            let mut client = crate::v1::cluster_client::ClusterClient::new(endpoint.connect_lazy());
            let status = client
                .status(crate::v1::StatusRequest::default())
                .await
                .expect_err("nobody answers");
            assert!(was_never_sent(&status), "{address}: {status:?}");
        }
    }
}
