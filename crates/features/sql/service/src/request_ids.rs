//! Request ids for clients that send none, as ORMs do.
//!
//! A new client id for each request would leave a session in its shard, for ten minutes. So the
//! node acts like a few clients, each with one request at a time, which acknowledges the last one.

use cirrus_proto::v1::RequestId;
use parking_lot::Mutex;

/// The ids whose requests have been answered. There are never more of them than requests have run
/// at once, which the gateway limits.
#[derive(Default)]
pub(crate) struct RequestIds {
    answered: Mutex<Vec<RequestId>>,
}

impl RequestIds {
    /// Returns an id that no request has had.
    pub(crate) fn next(&self, now_ms: u64) -> RequestId {
        let previous = self.answered.lock().pop();
        let previous = previous.unwrap_or_else(|| RequestId {
            client_id: rand::random::<[u8; 16]>().to_vec().into(),
            ..RequestId::default()
        });

        let sequence = previous.sequence + 1;
        RequestId {
            client_id: previous.client_id,
            sequence,
            acknowledged_below: sequence,
            sent_at_ms: now_ms,
        }
    }

    /// Lets a later request continue the session of this id, whose request has its answer. Do not
    /// call this after an error, which may be about the session itself.
    pub(crate) fn note_answered(&self, id: RequestId) {
        self.answered.lock().push(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_has_one_request_at_a_time_which_acknowledges_the_earlier_ones() {
        let ids = RequestIds::default();
        let first = ids.next(10);
        let concurrent = ids.next(10);
        assert_ne!(first.client_id, concurrent.client_id);
        assert_eq!(cirrus_kv::sessions::check_request_id(&first), Ok(()));

        ids.note_answered(first.clone());
        let expected = RequestId {
            client_id: first.client_id.clone(),
            sequence: 2,
            acknowledged_below: 2,
            sent_at_ms: 20,
        };
        assert_eq!(ids.next(20), expected);
        assert_ne!(ids.next(20).client_id, first.client_id);
    }
}
