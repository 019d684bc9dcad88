//! Runs the calls in one body, within limits on the memory that their answers take.
//!
//! Once the answers have reached `sql.reply_bytes` together, the remaining calls fail without being
//! run. And the answers count towards their client's share of memory until they have been sent.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_gateway::{Gateway, RequestHead};
use cirrus_limiter::Permit;
use cirrus_proto::{Failure, Reason};
use cirrus_sql::json_rpc::{Answer, Incoming};
use cirrus_sql_service::{SphivedbCall, SqlService};

/// A parsed request.
pub(super) struct Batch {
    pub(super) sql: Arc<SqlService>,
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
pub(super) async fn run(batch: Batch) -> Result<Bytes, Failure> {
    let Batch {
        sql,
        gateway,
        head,
        incoming,
    } = batch;
    let limit = gateway.cluster().sql_limits().reply_bytes;

    let mut answers = Vec::new();
    let mut permits = Vec::new();
    let mut total_bytes = 0;
    // A small answer gets no permit, so small ones add up until they need one together.
    let mut uncounted_bytes = 0;
    for (index, call) in incoming.calls().enumerate() {
        // A call that is refused at once never waits, and there may be thousands of them.
        tokio::task::consume_budget().await;
        if total_bytes >= limit {
            let failure = answers_too_large(total_bytes, limit);
            answers.push(incoming.answer_call(index, Err(failure)));
            continue;
        }

        let operation = SphivedbCall(&sql, call.clone());
        let outcome = match gateway.serve(head.clone(), operation).await {
            Ok(routed) => Ok(routed.value),
            // No call has run yet, so the request can still be refused as a whole.
            Err(failure) if index == 0 && failure.reason == Reason::TooManyRequests => {
                return Err(failure);
            }
            Err(failure) => Err(failure),
        };

        let bytes = match &outcome {
            Ok(answer) => Answer::json_bytes(answer),
            Err(failure) => failure.message.len(),
        };
        total_bytes += bytes;
        uncounted_bytes += bytes;

        let calls = incoming.clone();
        let convert = move || calls.answer_call(index, outcome);
        let converted = gateway
            .convert_answer(
                (&head.client, &call.database().user),
                uncounted_bytes,
                convert,
            )
            .await;
        match converted {
            Ok((answer, None)) => answers.push(answer),
            Ok((answer, Some(permit))) => {
                answers.push(answer);
                permits.push(permit);
                uncounted_bytes = 0;
            }
            Err(failure) => answers.push(incoming.answer_call(index, Err(failure))),
        }
    }

    Ok(Bytes::from_owner(Body {
        json: incoming.join(answers),
        _permits: permits,
    }))
}

fn answers_too_large(total_bytes: usize, limit: usize) -> Failure {
    let problem = format!(
        "the call was not made: the batch's responses already take {total_bytes} bytes, and the \
         limit is {limit}; send the call in another batch"
    );
    Failure::new(Reason::SqlReplyTooLarge, problem)
}
