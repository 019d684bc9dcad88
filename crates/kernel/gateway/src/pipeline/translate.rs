//! Converts between a pipeline's messages and shards' commands.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::slots_of_command;
use cirrus_proto::internal::v1::{Caller, Command, command, reply};
use cirrus_proto::v1::pipeline_request::Request;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{
    GetRequest, PipelineRequest, ReadConsistency, SlotRange, TransactOperation, TransactRequest,
    TransactResponse, Unordered, transact_operation, transact_result,
};
use cirrus_proto::{Failure, routing};

use super::lane::Access;
use super::unordered::UnorderedRequest;
use crate::observation::MethodMetrics;

/// A request from a pipeline, by the way that it takes.
pub(super) enum Arrival {
    Keys(Operation),
    Unordered(UnorderedRequest),
}

/// A request for keys.
#[derive(Clone, Debug)]
pub(super) enum Operation {
    Get(GetRequest),
    /// The shard shares it, so keeping it for a retry costs no copy.
    Command(Arc<Command>),
}

impl Arrival {
    pub(super) fn of(caller: &Caller, message: PipelineRequest) -> Result<Arrival, Failure> {
        let Some(request) = message.request else {
            let problem = "must be set to one of get, put, delete, increment, batch, transact, \
                           call, sql_execute and sql_query";
            return Err(Failure::invalid_field("request", problem));
        };

        if let Some(Unordered { timeout_ms }) = message.unordered {
            let timeout = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into()));
            return Ok(Arrival::Unordered(UnorderedRequest { request, timeout }));
        }

        let command = |kind| Arrival::Keys(Operation::Command(Arc::new(Command::of(caller, kind))));
        Ok(match request {
            Request::Get(get) => Arrival::Keys(Operation::Get(get)),
            Request::Put(put) => command(command::Kind::Put(put)),
            Request::Delete(delete) => command(command::Kind::Delete(delete)),
            Request::Increment(increment) => command(command::Kind::Increment(increment)),
            Request::Batch(batch) => command(command::Kind::Batch(batch)),
            Request::Transact(transact) => command(command::Kind::Transact(transact)),
            Request::Call(_) | Request::SqlExecute(_) | Request::SqlQuery(_) => {
                let timeout = None;
                Arrival::Unordered(UnorderedRequest { request, timeout })
            }
        })
    }
}

impl Operation {
    /// Converts the operation back into a message, so that it can be sent to another node.
    pub(super) fn into_request(self) -> Option<Request> {
        match self {
            Operation::Get(get) => Some(Request::Get(get)),
            Operation::Command(command) => match Arc::unwrap_or_clone(command).kind? {
                command::Kind::Put(put) => Some(Request::Put(put)),
                command::Kind::Delete(delete) => Some(Request::Delete(delete)),
                command::Kind::Increment(increment) => Some(Request::Increment(increment)),
                command::Kind::Batch(batch) => Some(Request::Batch(batch)),
                command::Kind::Transact(transact) => Some(Request::Transact(transact)),
                _ => None,
            },
        }
    }

    /// Returns how the operation accesses its shard; `None` for a read that may overtake other
    /// requests.
    pub(super) fn access(&self) -> Option<Access> {
        match self {
            Operation::Get(get) if get.consistency == ReadConsistency::Stale as i32 => None,
            Operation::Get(_) => Some(Access::Read),
            Operation::Command(_) => Some(Access::Write),
        }
    }

    /// Returns the range from the lowest slot that the operation names to the highest.
    pub(super) fn slot_span(&self) -> SlotRange {
        match self {
            Operation::Get(get) => SlotRange::of_key(&get.key),
            Operation::Command(command) => slots_of_command(command)
                .reduce(|span, slots| SlotRange {
                    first: span.first.min(slots.first),
                    last: span.last.max(slots.last),
                })
                .unwrap_or_default(),
        }
    }

    /// Returns the slot of each key and database that the operation names.
    pub(super) fn slots(&self) -> Vec<u32> {
        match self {
            Operation::Get(get) => vec![routing::slot(&get.key).into()],
            Operation::Command(command) => {
                slots_of_command(command).map(|slots| slots.first).collect()
            }
        }
    }

    /// Returns the approximate memory that the operation takes until it is answered, in bytes.
    pub(super) fn size(&self) -> usize {
        match self {
            Operation::Get(get) => get.key.len(),
            Operation::Command(command) => match &command.kind {
                Some(command::Kind::Put(put)) => put.key.len() + put.value.len(),
                other => other.as_ref().map_or(0, command::Kind::encoded_len),
            },
        }
    }

    /// Returns the index of the operation's metrics in [`METRICS`].
    pub(super) fn kind(&self) -> usize {
        match self {
            Operation::Get(_) => 0,
            Operation::Command(command) => match &command.kind {
                Some(command::Kind::Put(_)) => 1,
                Some(command::Kind::Delete(_)) => 2,
                Some(command::Kind::Increment(_)) => 3,
                Some(command::Kind::Batch(_)) => 4,
                _ => 5,
            },
        }
    }
}

/// The metrics of each kind of a pipeline's requests.
pub(crate) static METRICS: [MethodMetrics; 6] = [
    MethodMetrics::new("KeyValue/Pipeline/Get"),
    MethodMetrics::new("KeyValue/Pipeline/Put"),
    MethodMetrics::new("KeyValue/Pipeline/Delete"),
    MethodMetrics::new("KeyValue/Pipeline/Increment"),
    MethodMetrics::new("KeyValue/Pipeline/Batch"),
    MethodMetrics::new("KeyValue/Pipeline/Transact"),
];

/// Converts a read into a command for the executor, which runs it after the earlier writes.
pub(super) fn ordered_read(caller: &Caller, get: GetRequest) -> Command {
    let get = GetRequest {
        consistency: ReadConsistency::Unspecified as i32,
        ..get
    };
    let operation = TransactOperation {
        operation: Some(transact_operation::Operation::Get(get)),
    };
    let transact = TransactRequest {
        success: vec![operation],
        ..TransactRequest::default()
    };
    Command::of(caller, command::Kind::Transact(transact))
}

/// Converts the reply to an [`ordered_read`] into an answer.
pub(super) fn response_of_ordered_read(reply: reply::Kind) -> Option<Response> {
    let reply::Kind::Transact(TransactResponse { mut results, .. }) = reply else {
        return None;
    };
    match results.pop()?.result? {
        transact_result::Result::Get(get) => Some(Response::Get(get)),
        _ => None,
    }
}

/// Converts a command's reply into an answer.
pub(super) fn response_of_reply(reply: reply::Kind) -> Option<Response> {
    match reply {
        reply::Kind::Put(put) => Some(Response::Put(put)),
        reply::Kind::Delete(delete) => Some(Response::Delete(delete)),
        reply::Kind::Increment(increment) => Some(Response::Increment(increment)),
        reply::Kind::Batch(batch) => Some(Response::Batch(batch)),
        reply::Kind::Transact(transact) => Some(Response::Transact(transact)),
        _ => None,
    }
}

/// Converts a failure into an answer.
pub(super) fn response_of_failure(failure: Failure) -> Response {
    Response::Failure(failure.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::v1::{GetResponse, TransactResult};
    use cirrus_proto::{Reason, v1};

    use super::*;

    #[test]
    fn a_request_survives_the_way_to_a_command_and_back() {
        let requests = [
            Request::Get(GetRequest {
                key: "k".into(),
                consistency: 2,
            }),
            Request::Put(v1::PutRequest {
                key: "k".into(),
                value: "v".into(),
                ..Default::default()
            }),
            Request::Delete(v1::DeleteRequest {
                key: "k".into(),
                ..Default::default()
            }),
            Request::Increment(v1::IncrementRequest {
                key: "k".into(),
                delta: -1,
                ..Default::default()
            }),
            Request::Batch(v1::BatchRequest::default()),
            Request::Transact(v1::TransactRequest::default()),
        ];
        for (kind, request) in requests.into_iter().enumerate() {
            let message = PipelineRequest {
                request: Some(request.clone()),
                ..PipelineRequest::default()
            };
            let arrival = Arrival::of(&Caller::default(), message);
            let Ok(Arrival::Keys(operation)) = arrival else {
                panic!("{request:?} is a request for keys")
            };
            assert_eq!(operation.kind(), kind);
            assert_eq!(operation.into_request(), Some(request));
        }
        assert_eq!(
            Arrival::of(&Caller::default(), PipelineRequest::default())
                .err()
                .unwrap()
                .reason,
            Reason::InvalidField
        );
    }

    #[test]
    fn only_a_stale_read_asks_for_no_order() {
        let access = |consistency| {
            Operation::Get(GetRequest {
                key: "k".into(),
                consistency,
            })
            .access()
        };
        assert_eq!(
            access(ReadConsistency::Unspecified as i32),
            Some(Access::Read)
        );
        assert_eq!(access(ReadConsistency::Lease as i32), Some(Access::Read));
        assert_eq!(access(ReadConsistency::Stale as i32), None);
    }

    #[test]
    fn an_ordered_read_answers_like_a_get() {
        let command = ordered_read(
            &Caller::default(),
            GetRequest {
                key: "k".into(),
                consistency: 2,
            },
        );
        assert!(
            matches!(command.kind, Some(command::Kind::Transact(transact)) if transact.success.len() == 1)
        );
        let get = GetResponse {
            found: true,
            value: "v".into(),
            ..GetResponse::default()
        };
        let results = vec![TransactResult {
            result: Some(transact_result::Result::Get(get.clone())),
        }];
        let reply = reply::Kind::Transact(TransactResponse {
            succeeded: true,
            results,
        });
        assert_eq!(response_of_ordered_read(reply), Some(Response::Get(get)));
    }

    #[test]
    fn a_failure_keeps_its_reason_code_and_delay() {
        let failure =
            Failure::new(Reason::MailboxFull, "full").retry_after(Duration::from_millis(20));
        let Response::Failure(failure) = response_of_failure(failure) else {
            unreachable!("a failure")
        };
        assert_eq!(
            (failure.code, &*failure.reason, failure.retry_after_ms),
            (8, "MAILBOX_FULL", 20)
        );
    }
}
