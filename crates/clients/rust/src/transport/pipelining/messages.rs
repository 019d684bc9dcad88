//! Writes `PipelineRequest` and reads `PipelineResponse`.
//!
//! The generated types would need a clone of each request, which stays with its caller for retries,
//! and a conversion for each method. Here, the message inside is only a numbered field.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use cirrus_proto::codec::framing::{self, PREFIX_BYTES, UNCOMPRESSED};
use cirrus_proto::v1::{self, Unordered};
use cirrus_proto::{Failure, PipelineFields, Reason};
use prost::encoding::{self, DecodeContext, WireType, decode_key, skip_field};
use prost::{DecodeError, Message};
use smallvec::SmallVec;
use tonic::Code;

use crate::transport::attempt::ANSWER_BYTES_MAX;
use crate::transport::policy::AttemptError;

const ID_FIELD: u32 = 1;
const UNORDERED_FIELD: u32 = 15;
const LEADER_ADDRESS_FIELD: u32 = 15;
const FAILURE_FIELD: u32 = 8;
/// The alternatives of `PipelineResponse.response`.
const RESPONSE_FIELDS: RangeInclusive<u32> = 2..=11;

/// The memory that the buffer for answers keeps after a large one, in bytes.
const KEPT_BUFFER_BYTES: usize = 64 * 1024;

/// Appends an unordered request, with gRPC's prefix.
pub(super) fn write_request(
    buffer: &mut Vec<u8>,
    id: u64,
    request: &impl Message,
    fields: PipelineFields,
    timeout: Duration,
) {
    debug_assert!(
        RESPONSE_FIELDS.contains(&fields.response),
        "the answer would be skipped"
    );
    // 0 would stand for the node's default.
    let timeout_ms = timeout.as_millis().clamp(1, u32::MAX.into()) as u32;

    buffer.put_u8(UNCOMPRESSED);
    let length_at = buffer.len();
    buffer.put_u32(0);

    let message_at = buffer.len();
    encoding::uint64::encode(ID_FIELD, &id, buffer);
    encoding::message::encode(fields.request, request, buffer);
    encoding::message::encode(UNORDERED_FIELD, &Unordered { timeout_ms }, buffer);

    let length = (buffer.len() - message_at) as u32;
    buffer[length_at..message_at].copy_from_slice(&length.to_be_bytes());
}

/// A `PipelineResponse` whose inner message is still encoded.
#[derive(Default)]
pub(super) struct Envelope {
    pub(super) id: u64,
    /// The number of the field that has `message`.
    pub(super) field: u32,
    pub(super) message: Bytes,
    pub(super) leader_address: Bytes,
}

impl Envelope {
    /// Copies the fields, since a value that outlives its request would otherwise keep other
    /// answers in memory.
    fn decode(mut encoded: &[u8]) -> Result<Envelope, DecodeError> {
        let mut envelope = Envelope::default();
        while !encoded.is_empty() {
            let (field, wire_type) = decode_key(&mut encoded)?;
            let rest = &mut encoded;
            let context = DecodeContext::default();
            match field {
                ID_FIELD => encoding::uint64::merge(wire_type, &mut envelope.id, rest, context)?,
                LEADER_ADDRESS_FIELD => {
                    encoding::bytes::merge(wire_type, &mut envelope.leader_address, rest, context)?;
                }
                _ if RESPONSE_FIELDS.contains(&field) => {
                    envelope.field = field;
                    envelope.message = copy_message(field, wire_type, rest)?;
                }
                _ => skip_field(wire_type, field, rest, context)?,
            }
        }
        Ok(envelope)
    }

    /// Returns the error that a plain call would have ended with, if the request has failed.
    pub(super) fn failure(&self) -> Option<AttemptError> {
        if self.field != FAILURE_FIELD {
            return None;
        }
        Some(match framing::decode::<v1::Failure>(self.message.clone()) {
            Ok(known) if Reason::parse(&known.reason).is_some() => {
                AttemptError::Failed(Failure::from(known))
            }
            Ok(unknown) => AttemptError::Foreign(Code::from(unknown.code), unknown.message),
            Err(status) => AttemptError::from(status),
        })
    }
}

/// Takes the message that follows a field's key. A short one shares its allocation with the
/// reference count that its decoded fields will need.
fn copy_message(field: u32, wire_type: WireType, rest: &mut &[u8]) -> Result<Bytes, DecodeError> {
    encoding::check_wire_type(WireType::LengthDelimited, wire_type)?;
    let mut message = *rest;
    skip_field(wire_type, field, rest, DecodeContext::default())?;

    let length = prost::decode_length_delimiter(&mut message)?;
    let copy = SmallVec::<[u8; 64]>::from_slice(&message[..length]);
    Ok(Bytes::from_owner(copy))
}

/// Cuts the data of a stream into its answers.
#[derive(Default)]
pub(super) struct AnswerReader {
    buffer: Vec<u8>,
    /// How many bytes at the buffer's beginning have been returned as answers.
    read_bytes: usize,
}

impl AnswerReader {
    pub(super) fn push(&mut self, data: &[u8]) {
        if self.read_bytes > 0 {
            self.buffer.drain(..self.read_bytes);
            self.buffer.shrink_to(KEPT_BUFFER_BYTES);
            self.read_bytes = 0;
        }
        self.buffer.extend_from_slice(data);
    }

    /// Returns the next answer, if all of it has arrived. Fails if the data is not an answer.
    pub(super) fn next(&mut self) -> Result<Option<Envelope>, String> {
        let unread = &self.buffer[self.read_bytes..];
        let Some(length) = framing::length(unread) else {
            return Ok(None);
        };
        if unread[0] != UNCOMPRESSED {
            return Err("a response is compressed, but no compression was negotiated".to_owned());
        }
        if length > ANSWER_BYTES_MAX {
            return Err(format!(
                "a response has {length} bytes, above the limit of {ANSWER_BYTES_MAX}"
            ));
        }

        let Some(encoded) = unread.get(PREFIX_BYTES..PREFIX_BYTES + length) else {
            return Ok(None);
        };
        self.read_bytes += PREFIX_BYTES + length;
        match Envelope::decode(encoded) {
            Ok(envelope) => Ok(Some(envelope)),
            Err(error) => Err(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::Rpc;
    use cirrus_proto::v1::pipeline_request::Request;
    use cirrus_proto::v1::pipeline_response::Response;
    use cirrus_proto::v1::{GetResponse, PipelineRequest, PipelineResponse};

    use super::*;

    fn framed(response: Response) -> Bytes {
        let answer = PipelineResponse {
            id: 7,
            response: Some(response),
            leader_address: "leader:1".to_owned(),
        };
        framing::encode(&answer).unwrap()
    }

    fn read(response: Response) -> Envelope {
        let mut reader = AnswerReader::default();
        reader.push(&framed(response));
        reader.next().unwrap().unwrap()
    }

    fn check_fields<R: Rpc + Default>(wrap: fn(R) -> Request, response: Response) {
        let fields = R::PIPELINE_FIELDS.unwrap();
        let mut written = Vec::new();
        write_request(&mut written, 7, &R::default(), fields, Duration::ZERO);

        let expected = PipelineRequest {
            id: 7,
            request: Some(wrap(R::default())),
            unordered: Some(Unordered { timeout_ms: 1 }),
        };
        assert_eq!(written, framing::encode(&expected).unwrap(), "{}", R::PATH);
        assert_eq!(read(response).field, fields.response, "{}", R::PATH);
    }

    #[test]
    fn the_numbers_of_the_fields_are_those_of_the_protocol() {
        check_fields(Request::Get, Response::Get(Default::default()));
        check_fields(Request::Put, Response::Put(Default::default()));
        check_fields(Request::Delete, Response::Delete(Default::default()));
        check_fields(Request::Increment, Response::Increment(Default::default()));
        check_fields(Request::Batch, Response::Batch(Default::default()));
        check_fields(Request::Transact, Response::Transact(Default::default()));
        check_fields(Request::Call, Response::Call(Default::default()));
        check_fields(
            Request::SqlExecute,
            Response::SqlExecute(Default::default()),
        );
        check_fields(Request::SqlQuery, Response::SqlQuery(Default::default()));
    }

    #[test]
    fn answers_are_found_wherever_the_data_is_cut() {
        let found = GetResponse {
            value: "value".into(),
            ..Default::default()
        };
        let data = framed(Response::Get(found.clone())).repeat(3);

        for part_bytes in 1..=data.len() {
            let mut reader = AnswerReader::default();
            let mut count = 0;
            for part in data.chunks(part_bytes) {
                reader.push(part);
                while let Some(answer) = reader.next().unwrap() {
                    assert_eq!((answer.id, answer.leader_address), (7, "leader:1".into()));
                    assert_eq!(answer.message, found.encode_to_vec());
                    count += 1;
                }
            }
            assert_eq!(count, 3, "in parts of {part_bytes} bytes");
        }
    }

    #[test]
    fn an_answer_above_the_limit_is_refused_before_it_has_arrived() {
        let mut reader = AnswerReader::default();
        reader.push(&[UNCOMPRESSED, 0xff, 0xff, 0xff, 0xff]);
        assert!(reader.next().is_err());
    }

    #[test]
    fn a_failure_with_an_unknown_reason_keeps_its_code() {
        let failure = v1::Failure {
            code: Code::NotFound.into(),
            reason: "OF_A_LATER_RELEASE".to_owned(),
            ..Default::default()
        };
        let error = read(Response::Failure(failure)).failure();
        assert!(matches!(
            error,
            Some(AttemptError::Foreign(Code::NotFound, _))
        ));
    }
}
