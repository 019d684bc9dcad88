//! Sends calls on pipelines while the faults go on. Each call counts itself in keys of its own, so
//! the counts show how often it has taken effect.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use cirrus_client::Client;
use cirrus_proto::Failure;
use cirrus_proto::v1::pipeline_request::Request;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{CallRequest, PipelineRequest, RequestId};
use cirrus_tests::wait::within;

use super::Site;
use crate::network::address;
use crate::open_loop::Fate;
use crate::progress::PATIENCE;
use crate::time::true_ms;

pub(super) const LIBRARY_NAME: &str = "pipelined";
/// The two keys often belong to different shards.
const LIBRARY: &str = "
---@procedure count
function count(key, other_key)
    return kv.incr(key) .. ' ' .. kv.incr(other_key)
end";
const RESULT_OF_FIRST_RUN: &str = "1 1";

const USERS: u64 = 8;
const CALLS_PER_STREAM_MAX: usize = 6;
const PAUSE_MS_MAX: u64 = 1500;
/// After this time, a stream is dropped, with the calls that have no response yet.
const STREAM_TIME_MAX: Duration = Duration::from_secs(8);
/// How often a call with a request id is sent at most.
const ATTEMPTS_MAX: usize = 3;

struct Call {
    request: CallRequest,
    /// Of all attempts together. A call that has not been sent counts as refused.
    fate: Fate,
}

impl Call {
    /// Every second call has a request id.
    fn new(number: u64) -> Call {
        let key = |side: &str| {
            let user = rand::random_range(0..USERS);
            format!("{{pipelined{user}}}{side}{number}").into()
        };
        let request_id = RequestId {
            client_id: LIBRARY_NAME.into(),
            sequence: number + 1,
            acknowledged_below: 0,
            sent_at_ms: true_ms(),
        };
        let request = CallRequest {
            procedure: format!("{LIBRARY_NAME}.count"),
            key: key("first"),
            more_keys: vec![key("second")],
            request_id: number.is_multiple_of(2).then_some(request_id),
            ..CallRequest::default()
        };
        Call {
            request,
            fate: Fate::Refused,
        }
    }

    /// Whether the call has not succeeded, and is safe to send.
    fn is_due(&self) -> bool {
        match self.fate {
            Fate::Refused => true,
            Fate::Unknown => self.request.request_id.is_some(),
            Fate::Done => false,
        }
    }

    /// Takes note of an attempt that has ended with this response, or with none.
    fn note(&mut self, response: Option<Response>) -> Result<()> {
        match response {
            Some(Response::Call(response)) => {
                ensure!(
                    response.result == RESULT_OF_FIRST_RUN,
                    "the pipelined call for {:?} has returned {:?}",
                    self.request.key,
                    response.result
                );
                self.fate = Fate::Done;
            }
            Some(Response::Failure(failure)) => {
                if !Failure::from(failure).is_safe_to_retry() {
                    self.fate = Fate::Unknown;
                }
            }
            Some(other) => bail!("a pipelined call has got {other:?}"),
            None => self.fate = Fate::Unknown,
        }
        Ok(())
    }

    /// Checks that the call has changed both of its keys once, or neither, as its fate says.
    async fn check(&self, client: &Client) -> Result<()> {
        let mut counts = Vec::new();
        for key in [&self.request.key, &self.request.more_keys[0]] {
            let count = within(PATIENCE, "a pipelined call's key is read", async || {
                Ok(client.get(key).await?.unwrap_or_default())
            });
            counts.push(count.await?);
        }

        let is_true = match self.fate {
            Fate::Refused => counts == ["", ""],
            Fate::Done => counts == ["1", "1"],
            // It may take effect between the two reads.
            Fate::Unknown => counts == ["", ""] || counts == ["", "1"] || counts == ["1", "1"],
        };
        ensure!(
            is_true,
            "the pipelined call for {:?} has the fate {:?}, but the counts {counts:?}",
            self.request.key,
            self.fate
        );
        Ok(())
    }
}

pub(super) async fn run(client: Client, site: Site) -> Result<()> {
    let upload = async || Ok(client.admin().upload_library(LIBRARY_NAME, LIBRARY).await?);
    let mut calls = Vec::new();
    let mut is_uploaded = false;
    while site.goes_on(PAUSE_MS_MAX).await {
        if is_uploaded {
            add_calls(&client, &site, &mut calls).await?;
        } else {
            is_uploaded = upload().await.is_ok();
        }
    }

    within(PATIENCE, "a library is uploaded", upload).await?;
    let began = tokio::time::Instant::now();
    while !add_calls(&client, &site, &mut calls).await? {
        ensure!(began.elapsed() < PATIENCE, "pipelined calls go on failing");
        tokio::time::sleep(Duration::from_millis(PAUSE_MS_MAX)).await;
    }

    for call in &calls {
        call.check(&client).await?;
    }
    Ok(())
}

/// Sends some new calls, and repeats those that may be repeated. Returns whether any succeeded.
/// A shard whose clock has jumped may refuse all request ids.
async fn add_calls(client: &Client, site: &Site, calls: &mut Vec<Call>) -> Result<bool> {
    let first = calls.len();
    for _ in 0..rand::random_range(1..=CALLS_PER_STREAM_MAX) {
        calls.push(Call::new(calls.len() as u64));
    }
    let new_calls = &mut calls[first..];

    for _ in 0..ATTEMPTS_MAX {
        let due: Vec<&mut Call> = new_calls.iter_mut().filter(|call| call.is_due()).collect();
        if due.is_empty() {
            break;
        }
        let node = address(rand::random_range(1..=site.machines.len()));
        attempt(client, &node, due).await?;
    }
    Ok(new_calls.iter().any(|call| call.fate == Fate::Done))
}

/// Sends calls on a new stream to a node, and takes note of the responses.
async fn attempt(client: &Client, node: &str, calls: Vec<&mut Call>) -> Result<()> {
    let Ok((sender, mut receiver)) = client.raw().pipeline_to(node).await else {
        return Ok(());
    };

    let mut unanswered = BTreeMap::new();
    for (id, call) in (0..).zip(calls) {
        let request = Some(Request::Call(call.request.clone()));
        if sender
            .send(PipelineRequest {
                id,
                request,
                unordered: None,
            })
            .await
            .is_ok()
        {
            unanswered.insert(id, call);
        }
    }
    drop(sender);

    let deadline = tokio::time::Instant::now() + STREAM_TIME_MAX;
    while let Ok(Ok(Some(answer))) = tokio::time::timeout_at(deadline, receiver.receive()).await {
        let Some(call) = unanswered.remove(&answer.id) else {
            bail!("a pipeline has sent a response without a request: {answer:?}");
        };
        call.note(answer.response)?;
    }
    unanswered
        .into_values()
        .try_for_each(|call| call.note(None))
}
