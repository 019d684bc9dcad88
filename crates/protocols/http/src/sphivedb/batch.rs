//! Runs the calls in one body, within limits on the memory that their answers take.
//!
//! Once the answers have reached `sql.reply_bytes` together, the remaining calls fail without being
//! run. And the answers count towards their client's share of memory until they have been sent.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_gateway::{Gateway, RequestHead, SphivedbCall};
use cirrus_limiter::Permit;
use cirrus_proto::{Failure, Reason};
use cirrus_sql::json_rpc::{Answer, Incoming};

/// A parsed request.
pub(super) struct Batch {
    pub(super) gateway: Arc<Gateway>,
    pub(super) head: RequestHead,
    pub(super) incoming: Arc<Incoming>,
}

/// The body of an answer, with the permits for its memory.
struct Body {
    json: Vec<u8>,
    _permits: Vec<Permit>,
}

impl AsRef<[u8]> for Body {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

/// Returns the body of the answer. Fails if the node is too busy even for the first call.
pub(super) async fn run(
    Batch {
        gateway,
        head,
        incoming,
    }: Batch,
) -> Result<Bytes, Failure> {
    let limit = gateway.sql_limits().reply_bytes;
    let mut answers = Vec::new();
    let mut permits = Vec::new();
    let mut total_bytes = 0;
    let mut uncounted_bytes = 0;
    for (nth, call) in incoming.calls().enumerate() {
        // A call that is refused at once never waits, and there may be thousands of them.
        tokio::task::consume_budget().await;
        if total_bytes >= limit {
            let text = format!(
                "the call was not made: the batch's answers already take {total_bytes} bytes, and \
                 the limit is {limit}"
            );
            answers
                .push(incoming.answer_call(nth, Err(Failure::new(Reason::SqlReplyTooLarge, text))));
            continue;
        }
        let outcome = match gateway
            .serve(head.clone(), SphivedbCall(call.clone()))
            .await
        {
            Err(failure) if nth == 0 && failure.reason == Reason::TooManyRequests => {
                return Err(failure);
            }
            outcome => outcome.map(|routed| routed.value),
        };
        let bytes = outcome
            .as_ref()
            .map_or_else(|failure| failure.message.len(), Answer::json_bytes);
        total_bytes += bytes;
        uncounted_bytes += bytes;
        let calls = incoming.clone();
        let convert = move || calls.answer_call(nth, outcome);
        match gateway
            .convert_answer(
                (&head.client, &call.database().user),
                uncounted_bytes,
                convert,
            )
            .await
        {
            Ok((answer, permit)) => {
                answers.push(answer);
                uncounted_bytes = if permit.is_some() { 0 } else { uncounted_bytes };
                permits.extend(permit);
            }
            Err(failure) => answers.push(incoming.answer_call(nth, Err(failure))),
        }
    }
    Ok(Bytes::from_owner(Body {
        json: incoming.join(answers),
        _permits: permits,
    }))
}
