//! Queries whose results stay current.

use cirrus_proto::v1;

use crate::authorization::Need;
use crate::redaction;

operations! {
    v1::SubscribeRequest => stream, Need::Data,
        |gateway, context, request| {
            let results = gateway.live_queries.subscribe(context, request).await?;
            Ok(redaction::live_results(results, context.audience))
        };
}
