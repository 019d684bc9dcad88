//! Counts the elements of a request before it is decoded.
//!
//! An element of a repeated field may take only two bytes in a message, but several hundred in
//! memory. Decoding a message that is within its size limit could therefore take seconds, and a
//! hundred times as much memory, before its elements could be counted. This module counts them
//! first, in a single pass over the message, which skips irrelevant fields and takes a few
//! nanoseconds per element.
//!
//! The build script generates the tables of repeated fields that this module uses.

use std::sync::atomic::{AtomicUsize, Ordering};

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::Failure;
use crate::limits::Limits;

/// Shorter messages are decoded without counting, since they cannot take more than a few hundred
/// kibibytes of memory.
const COUNTED_FROM_BYTES: usize = 4096;

/// Maximum memory for one message's elements, in bytes. This is enough for a million SQL
/// parameters.
const ELEMENT_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Operations are counted up to this many times their limit.
const OPERATIONS_COUNTED_FACTOR: usize = 16;

/// Maximum depth of nested messages, which is the same as prost's.
const DEPTH_MAX: u32 = 100;

static OPERATIONS_MAX: AtomicUsize = AtomicUsize::new(Limits::DEFAULT.operations);

/// Raises the number of operations above which a batch or transaction is refused before it is
/// decoded. The whole process shares this limit, since codecs do not know to which node they
/// belong. After decoding, each node checks its own limit.
pub fn expect_operations(most: usize) {
    OPERATIONS_MAX.fetch_max(most, Ordering::Relaxed);
}

/// A message that an rpc takes or returns.
pub trait Shaped {
    /// The message's repeated fields. `None` for answers, and for requests without repeated fields.
    const REQUEST: Option<&'static Shape>;
}

/// A message's repeated fields, and its fields that contain repeated fields.
pub struct Shape {
    fields: &'static [Field],
}

struct Field {
    name: &'static str,
    number: u32,
    /// Memory that one element takes, in bytes; 0 if the field does not repeat.
    element_bytes: usize,
    /// Whether the elements are operations of a batch or transaction, which have a separate limit.
    operations: bool,
    inner: Option<&'static Shape>,
}

/// Refuses messages that would take too much memory, and batches and transactions with too many
/// operations.
pub(crate) fn check(shape: &'static Shape, message: &[u8]) -> Result<(), Failure> {
    if message.len() < COUNTED_FROM_BYTES {
        return Ok(());
    }
    Tally::of(shape, message).judge()
}

/// Returns about how much memory a request will take once it is decoded, in bytes. That includes
/// the message itself, whose memory the request's keys and values share.
#[inline]
pub fn decoded_bytes<M: Shaped>(message: &[u8]) -> usize {
    let Some(shape) = M::REQUEST else {
        return message.len();
    };
    let tally = Tally::of(shape, message);
    message.len() + tally.element_bytes + tally.spare_bytes
}

/// Checks a message that another node sent over a link.
///
/// # Errors
/// Fails with INVALID_FIELD if the message's elements would take too much memory.
pub fn check_link_message(message: &[u8]) -> Result<(), Failure> {
    match crate::internal::v1::LinkMessage::REQUEST {
        Some(shape) => check(shape, message),
        None => Ok(()),
    }
}

struct Tally {
    operations_max: usize,
    operations: usize,
    element_bytes: usize,
    /// An upper bound on the unused capacity of the vectors that hold the elements.
    spare_bytes: usize,
    /// The name of the field whose element made the total exceed [`ELEMENT_BYTES_MAX`].
    crossed_by: Option<&'static str>,
}

/// The error for a message that is not valid protobuf, which ends the count.
struct Malformed;

impl Tally {
    fn of(shape: &'static Shape, message: &[u8]) -> Tally {
        let mut tally = Tally {
            operations_max: OPERATIONS_MAX.load(Ordering::Relaxed),
            operations: 0,
            element_bytes: 0,
            spare_bytes: 0,
            crossed_by: None,
        };
        // Ignore malformed messages: the decoder will stop at the same place and report the error.
        let _ = tally.walk(shape, message, 0);
        tally
    }

    /// Counts the elements of a message, and those of the messages that are nested in it.
    fn walk(
        &mut self,
        shape: &'static Shape,
        mut message: &[u8],
        depth: u32,
    ) -> Result<(), Malformed> {
        let mut previous_number = None;
        while let Some((number, element)) = next_element(&mut message)? {
            let Some(field) = shape.fields.iter().find(|field| field.number == number) else {
                continue;
            };

            let is_repeated = field.element_bytes > 0;
            if is_repeated {
                // A vector begins with room for four elements, and doubles when it is full.
                let spare_elements = if previous_number == Some(number) {
                    1
                } else {
                    3
                };
                self.spare_bytes += spare_elements * field.element_bytes;
                previous_number = Some(number);

                self.count(field, depth);
                if self.has_given_up() {
                    break;
                }
            }

            let Some(inner) = field.inner else {
                continue;
            };
            // The decoder refuses deeper messages by itself.
            let may_have_elements = !element.is_empty() && depth < DEPTH_MAX;
            if may_have_elements && !self.is_refused() {
                self.walk(inner, element, depth + 1)?;
            }
        }
        Ok(())
    }

    fn count(&mut self, field: &'static Field, depth: u32) {
        // Only count the operations of the message itself. Those in a pipeline's requests are
        // checked later, since the pipeline continues after one of them is refused.
        if field.operations && depth == 0 {
            self.operations += 1;
        }
        self.element_bytes += field.element_bytes;
        if self.element_bytes > ELEMENT_BYTES_MAX && self.crossed_by.is_none() {
            self.crossed_by = Some(field.name);
        }
    }

    /// Whether the message exceeds a limit. Once it does, only its direct elements are still
    /// counted, to report their number.
    fn is_refused(&self) -> bool {
        self.operations > self.operations_max || self.crossed_by.is_some()
    }

    /// Whether the message has so many operations that counting stops. Nobody is charged for a
    /// request that is refused here, so refusing it must be cheap.
    #[inline]
    fn has_given_up(&self) -> bool {
        let counted_max = self
            .operations_max
            .saturating_mul(OPERATIONS_COUNTED_FACTOR);
        self.operations > counted_max
    }

    /// Fails if what was counted exceeds a limit.
    fn judge(&self) -> Result<(), Failure> {
        if self.operations > self.operations_max {
            let mut failure = Failure::too_many_operations(self.operations, self.operations_max);
            if self.has_given_up() {
                failure.message.push_str(" (the rest was not counted)");
            }
            return Err(failure);
        }

        let Some(field) = self.crossed_by else {
            return Ok(());
        };
        let actual = self.element_bytes;
        let limit = ELEMENT_BYTES_MAX;
        let problem = format!(
            "the request's elements take {actual} bytes or more in memory, above the limit of \
             {limit}; send fewer elements in each request"
        );
        Err(Failure::invalid_field(field, problem)
            .with("actual", actual)
            .with("limit", limit))
    }
}

/// Returns the number and the contents of the next field that is not numeric.
fn next_element<'a>(message: &mut &'a [u8]) -> Result<Option<(u32, &'a [u8])>, Malformed> {
    loop {
        let (number, length) = match **message {
            [] => return Ok(None),
            // This is a fast path for the smallest elements, of which there may be millions: their
            // field number and length take one byte each. A varint below 0x80 has no further bytes,
            // and a key has the wire type in its low three bits, and the field's number above them.
            [key @ ..0x80, length @ ..0x80, ..] if key & 7 == WireType::LengthDelimited as u8 => {
                *message = &message[2..];
                (u32::from(key >> 3), usize::from(length))
            }
            _ => {
                let (number, wire_type) = decode_key(message).map_err(|_| Malformed)?;
                if wire_type != WireType::LengthDelimited {
                    skip_field(wire_type, number, message, DecodeContext::default())
                        .map_err(|_| Malformed)?;
                    continue;
                }
                let length = decode_varint(message).map_err(|_| Malformed)?;
                (number, usize::try_from(length).map_err(|_| Malformed)?)
            }
        };

        let (element, after_element) = message.split_at_checked(length).ok_or(Malformed)?;
        *message = after_element;
        return Ok(Some((number, element)));
    }
}

include!(concat!(env!("OUT_DIR"), "/request_shapes.rs"));

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::Reason;
    use crate::v1::{
        BatchRequest, CallRequest, GetRequest, LuaList, LuaValue, PipelineRequest, PutRequest,
        SqlCell, SqlExecuteRequest, SqlStatement, TransactOperation, TransactRequest,
        WriteOperation, lua_value, pipeline_request, write_operation,
    };

    fn checked<M: Shaped + prost::Message>(message: &M) -> Result<(), Failure> {
        check(M::REQUEST.unwrap(), &message.encode_to_vec())
    }

    #[test]
    fn what_has_no_elements_is_not_looked_at() {
        assert!(GetRequest::REQUEST.is_none() && PutRequest::REQUEST.is_none());
        assert!(
            crate::v1::BatchResponse::REQUEST.is_none(),
            "an answer is as large as its limits let it be"
        );
    }

    fn allocated_bytes(values: &Vec<LuaValue>) -> usize {
        let mut bytes = values.capacity() * size_of::<LuaValue>();
        for value in values {
            if let Some(lua_value::Kind::List(list)) = &value.kind {
                bytes += allocated_bytes(&list.values);
            }
        }
        bytes
    }

    #[test]
    fn the_decoded_size_covers_what_the_decoder_allocates() {
        use prost::Message as _;

        for (width, depth) in [(1, 20), (2, 8), (5, 3), (1024, 1), (1025, 1)] {
            let mut value = LuaValue::from(true);
            for _ in 0..depth {
                value = std::iter::repeat_n(value, width).collect();
            }
            let call = CallRequest {
                values: vec![value],
                ..Default::default()
            };
            let message = call.encode_to_vec();

            let decoded = CallRequest::decode(&message[..]).unwrap();
            let actual = message.len() + allocated_bytes(&decoded.values);
            let estimate = decoded_bytes::<CallRequest>(&message);
            assert!(
                (actual..=2 * actual).contains(&estimate),
                "{estimate} for {actual}"
            );
        }
    }

    #[test]
    fn operations_are_counted_before_they_are_decoded() {
        let limit = Limits::DEFAULT.operations;
        let batch = |count| BatchRequest {
            operations: vec![WriteOperation::default(); count],
            request_id: None,
        };
        assert_eq!(checked(&batch(limit)), Ok(()));
        assert_eq!(
            checked(&batch(8_000_000)).unwrap_err().metadata["actual"],
            (16 * limit + 1).to_string()
        );
        let failure = checked(&batch(8000)).unwrap_err();
        assert_eq!(failure.reason, Reason::TooManyOperations);
        assert_eq!(
            failure.message,
            format!(
                "the request has 8000 operations, above the limit of {limit}; split the request"
            )
        );
        assert_eq!(failure.metadata["field"], "operations");
        let half = vec![TransactOperation::default(); limit / 2 + 1];
        let transact = TransactRequest {
            success: half.clone(),
            failure: half,
            ..Default::default()
        };
        assert_eq!(
            checked(&transact).unwrap_err().metadata["actual"],
            (limit + 2).to_string()
        );
    }

    #[test]
    fn elements_are_counted_at_any_depth() {
        let cells = |count| SqlStatement {
            parameters: vec![SqlCell::default(); count],
            ..Default::default()
        };
        let execute = |count| SqlExecuteRequest {
            statements: vec![cells(count); 2],
            ..Default::default()
        };
        assert_eq!(
            checked(&execute(100_000)),
            Ok(()),
            "many rows in one statement are no offence"
        );
        let failure = checked(&execute(1_000_000)).unwrap_err();
        assert_eq!(
            (failure.reason, failure.metadata["field"].as_str()),
            (Reason::InvalidField, "parameters")
        );
        assert!(
            failure.message.contains(&failure.metadata["limit"]),
            "{failure}"
        );

        let operation = WriteOperation {
            operation: Some(write_operation::Operation::Sql(execute(1_000_000))),
        };
        let batch = BatchRequest {
            operations: vec![operation],
            request_id: None,
        };
        assert_eq!(checked(&batch).unwrap_err().metadata["field"], "parameters");
        let request = Some(pipeline_request::Request::Batch(batch));
        assert!(
            checked(&PipelineRequest {
                id: 1,
                request,
                unordered: None
            })
            .is_err()
        );

        let list = LuaList {
            values: vec![LuaValue::default(); 2_000_000],
        };
        let list = LuaValue {
            kind: Some(lua_value::Kind::List(list)),
        };
        assert!(
            checked(&CallRequest {
                values: vec![list],
                ..Default::default()
            })
            .is_err()
        );
        assert!(
            checked(&CallRequest {
                args: vec![Default::default(); 2_000_000],
                ..Default::default()
            })
            .is_err()
        );
    }

    #[test]
    fn what_is_malformed_is_left_to_the_decoder_and_hides_nothing_before_it() {
        let shape = BatchRequest::REQUEST.unwrap();
        // Field 9 begins a group. The decoder skips groups, too.
        let group = [0x4b, 0x08, 0x01, 0x4c];
        let operations = [0x0a, 0x00].repeat(5_000);
        for (message, refused) in [
            ([&group[..], &operations].concat(), true),
            ([&operations[..], &[0x0a, 0x7f]].concat(), true),
            (vec![0xff; 5_000], false),
            (
                [
                    &[
                        0x0a, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01,
                    ][..],
                    &operations,
                ]
                .concat(),
                false,
            ),
        ] {
            assert_eq!(
                check(shape, &message).is_err(),
                refused,
                "{:?}",
                &message[..12]
            );
        }
    }
}
