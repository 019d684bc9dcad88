//! Queries whose results stay current.

use cirrus_proto::v1;

use crate::authorization::Need;

operations! {
    "Live/Subscribe": v1::SubscribeRequest => stream v1::SubscribeResponse, Need::Data,
        |gateway, context, request| gateway.live_queries.subscribe(context, request).await;
}
