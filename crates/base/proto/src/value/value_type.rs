//! Names what a key holds.

use crate::v1::ValueType;
use crate::{Failure, Reason};

impl ValueType {
    /// Bytes. Nodes that know no collections leave the type out.
    pub const STRING: ValueType = ValueType::Unspecified;

    /// Returns the name that Redis's TYPE gives it.
    pub fn name(self) -> &'static str {
        match self {
            ValueType::Unspecified => "string",
            ValueType::List => "list",
            ValueType::Hash => "hash",
            ValueType::Set => "set",
            ValueType::Zset => "zset",
            ValueType::Stream => "stream",
        }
    }

    /// Checks that a key holds bytes.
    ///
    /// # Errors
    /// WRONG_TYPE.
    #[inline]
    pub fn check_is_string(self) -> Result<(), Failure> {
        if self == ValueType::STRING {
            return Ok(());
        }
        let message = format!(
            "the key holds a {}, not a string; use a Redis client, or redis.call in a procedure",
            self.name()
        );
        Err(Failure::new(Reason::WrongType, message).with("value_type", self.name()))
    }
}
