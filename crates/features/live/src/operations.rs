//! The method for live queries.

use cirrus_gateway::{Audience, Messages, Need};
use cirrus_proto::v1::subscribe_response::Outcome;
use cirrus_proto::v1::{SubscribeRequest, SubscribeResponse};
use futures::TryStreamExt as _;

use crate::LiveQueries;

cirrus_gateway::handlers! {
    for live_queries: LiveQueries;

    SubscribeRequest => stream, Need::Data,
        |_, context, request| {
            let results = live_queries.subscribe(context, request).await?;
            Ok(redacted(results, context.audience))
        };
}

/// Redacts the failures of live queries.
fn redacted(
    results: Messages<SubscribeResponse>,
    audience: Audience,
) -> Messages<SubscribeResponse> {
    Box::pin(results.map_ok(move |mut result| {
        if let Some(Outcome::Failure(failure)) = &mut result.outcome {
            audience.redact_embedded(failure);
        }
        result
    }))
}
