//! A client's stream of calls. They have request ids, like those that a client sends one by one.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use cirrus_client::Client;
use cirrus_client::raw::{PipelineReceiver, PipelineSender};
use cirrus_proto::v1::pipeline_request::Request;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{CallRequest, PipelineRequest, RequestId};

use crate::time::true_ms;

pub(super) struct CallPipeline {
    sender: PipelineSender,
    receiver: PipelineReceiver,
    client_id: Bytes,
    next_sequence: u64,
}

impl CallPipeline {
    /// Opens a stream to the leader of a user's shard.
    pub(super) async fn open(client: &Client, user: &str) -> Result<CallPipeline> {
        let leader = client.raw().leader_address(user.as_bytes());
        let leader = leader.context("no leader")?;
        let (sender, receiver) = client.raw().pipeline_to(&leader).await?;
        Ok(CallPipeline {
            sender,
            receiver,
            // As long as the ids that clients choose.
            client_id: format!("{user:>16}").into(),
            next_sequence: 1,
        })
    }

    /// Sends calls, and waits until all have succeeded.
    pub(super) async fn exchange(&mut self, calls: Vec<CallRequest>) -> Result<()> {
        let first_sequence = self.next_sequence;
        for mut call in calls {
            let id = self.next_sequence;
            self.next_sequence += 1;
            call.request_id = Some(RequestId {
                client_id: self.client_id.clone(),
                sequence: id,
                acknowledged_below: first_sequence,
                sent_at_ms: true_ms(),
            });
            let request = Some(Request::Call(call));
            self.sender
                .send(PipelineRequest {
                    id,
                    request,
                    unordered: None,
                })
                .await?;
        }

        for _ in first_sequence..self.next_sequence {
            let answer = self.receiver.receive().await?;
            let response = answer.and_then(|answer| answer.response);
            ensure!(
                matches!(response, Some(Response::Call(_))),
                "a pipelined call has got {response:?}"
            );
        }
        Ok(())
    }
}
