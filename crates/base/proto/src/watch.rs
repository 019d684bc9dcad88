//! A watch is a stream of changes that only concerns keys.

use crate::v1::follow_request::Start;
use crate::v1::{FollowRequest, WatchRequest};

impl From<WatchRequest> for FollowRequest {
    fn from(watch: WatchRequest) -> Self {
        let WatchRequest {
            prefix,
            key,
            position,
            batch_size,
        } = watch;
        FollowRequest {
            start: Some(Start::Position(position)),
            prefix,
            key,
            batch_size,
            ..Default::default()
        }
    }
}
