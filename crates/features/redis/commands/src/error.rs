//! Why a command does not succeed.

use std::borrow::Cow;
use std::fmt::Display;

use cirrus_proto::{Failure, Reason};

/// Why a command does not succeed.
#[derive(Clone, Debug)]
pub enum Error {
    /// One of Redis's errors, beginning with its code. A transaction goes on after it, and a script
    /// can catch it.
    Reply(Cow<'static, str>),
    /// A limit, a missing right, or a fault of the node. It ends the whole transaction or script.
    Failure(Box<Failure>),
}

/// The outcome of a command, or of a part of it.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// The options do not fit the command.
    pub const SYNTAX: Error = Error::Reply(Cow::Borrowed("ERR syntax error"));
    pub(crate) const WRONG_TYPE: Error = Error::Reply(Cow::Borrowed(
        "WRONGTYPE Operation against a key holding the wrong kind of value",
    ));

    /// Creates an error with the code ERR.
    pub fn new(message: impl Display) -> Error {
        Error::Reply(format!("ERR {message}").into())
    }

    /// Creates the error for a wrong number of arguments.
    pub fn arity(command: &str) -> Error {
        Error::new(format!("wrong number of arguments for '{command}' command"))
    }

    /// Returns what the client gets. A failure has Redis's closest code, and then its own reason.
    pub fn into_text(self) -> String {
        match self {
            Error::Reply(text) => text.into_owned(),
            Error::Failure(failure) => match failure.reason {
                Reason::PermissionDenied => format!("NOPERM {failure}"),
                Reason::Unauthenticated => format!("NOAUTH {failure}"),
                Reason::DiskFull | Reason::StorageQuotaExceeded => format!("OOM {failure}"),
                _ => format!("ERR {failure}"),
            },
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error::Failure(Box::new(failure))
    }
}

/// Fails with the code ERR.
pub fn fail<T>(message: impl Display) -> Result<T> {
    Err(Error::new(message))
}

/// Fails with the code ERR unless a condition holds.
pub(crate) fn ensure(holds: bool, message: &str) -> Result<()> {
    if holds { Ok(()) } else { fail(message) }
}
