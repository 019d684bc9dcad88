//! Reports a command's failure: the message on standard error, and the exit code.

use std::io::{self, Write as _};
use std::process::ExitCode;

use cirrus_client::{ClientError, Reason};
use cirrus_proto::json::joined;
use serde_json::{Value, json};

use crate::arguments::Format;
use crate::output;

/// A command's exit code, or the failure to report.
pub type Outcome = Result<ExitCode, CommandError>;

/// Why a command failed.
#[derive(Debug, Default)]
pub struct CommandError {
    /// A reason from the API, the name of a gRPC status code, or `LOCAL` for an error in this
    /// process.
    reason: String,
    message: String,
    outcome_unknown: bool,
    /// Details as names and values.
    metadata: Vec<(String, String)>,
    /// Whether the reader of standard output has closed the pipe. The failure is then not reported.
    reader_gone: bool,
    /// An object with the fields next to `error` in the JSON object.
    beside: Option<Box<Value>>,
    /// Whether this is a negative answer instead of an error, for example because a condition did
    /// not hold. The exit status is then 1.
    answer: bool,
}

/// The reason for failures in which no node was involved.
const LOCAL: &str = "LOCAL";

/// The exit code for errors. Negative answers, for example that a condition did not hold, have exit
/// code 1.
pub const EXIT_ERROR: u8 = 2;

/// Returns the exit code of a command that has printed its answer: 1 if that answer is a no, or if
/// a part of it is missing.
pub fn success_if(is_good: bool) -> ExitCode {
    if is_good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

impl CommandError {
    /// Creates an error that has arisen in this program, and not in a node.
    pub fn local(message: impl Into<String>) -> Self {
        CommandError {
            reason: LOCAL.to_owned(),
            message: message.into(),
            ..CommandError::default()
        }
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// Replaces the message with the result of `add_details`.
    pub(crate) fn map_message(self, add_details: impl FnOnce(String) -> String) -> Self {
        CommandError {
            message: add_details(self.message),
            ..self
        }
    }

    /// Adds a detail for programs.
    pub(crate) fn with(mut self, name: &str, value: impl Into<String>) -> Self {
        self.metadata.push((name.to_owned(), value.into()));
        self
    }

    /// Adds the fields of an object to the JSON object, next to `error`.
    pub(crate) fn beside(self, beside: Value) -> Self {
        CommandError {
            beside: Some(Box::new(beside)),
            ..self
        }
    }

    /// Returns the reason that a procedure passed to `error(code, message, reason)`.
    fn procedure_reason(&self) -> Option<&str> {
        self.metadata
            .iter()
            .find(|(name, _)| name == "procedure_reason")
            .map(|(_, reason)| reason.as_str())
    }

    /// Marks the failure as a negative answer, for example because a condition did not hold.
    pub(crate) fn into_answer(mut self) -> Self {
        self.answer = true;
        self
    }

    /// Prints the failure to standard error.
    pub(crate) fn print(&self, format: Format) {
        if self.reader_gone {
            return;
        }

        let mut stderr = io::stderr().lock();
        // If standard error is closed, the message is lost.
        let _ = match format {
            Format::Table => {
                let coloured = output::is_coloured(&stderr);
                writeln!(stderr, "{}", self.for_people(coloured))
            }
            Format::Json => writeln!(stderr, "{}", self.for_programs()),
        };
    }

    /// Prints the failure to standard error, and returns the exit code.
    pub(crate) fn report(&self, format: Format) -> ExitCode {
        self.print(format);
        if self.answer {
            ExitCode::FAILURE
        } else {
            ExitCode::from(EXIT_ERROR)
        }
    }

    pub(crate) fn for_people(&self, coloured: bool) -> String {
        let label = if coloured {
            "\x1b[1;31merror:\x1b[0m"
        } else {
            "error:"
        };
        let mut text = match (self.reason.as_str(), self.procedure_reason()) {
            (LOCAL, _) => format!("{label} {}", self.message),
            (reason, None) => format!("{label} {reason}: {}", self.message),
            (reason, Some(procedure_reason)) => {
                format!("{label} {reason}: {procedure_reason}: {}", self.message)
            }
        };
        if self.reason == Reason::WrongType.as_str() {
            text.push_str(
                "; connect a Redis client such as redis-cli to the node's redis.listen address, \
                 or use redis.call in a procedure",
            );
        }
        if self.reason == Reason::LibraryNotFound.as_str() {
            text.push_str("; see `cirrus proc list`");
        }
        if self.outcome_unknown {
            text.push_str(" (the request may have taken effect)");
        }
        text
    }

    pub(crate) fn for_programs(&self) -> Value {
        let mut error = json!({
            "reason": self.reason,
            "message": self.message,
            "outcome_unknown": self.outcome_unknown,
            "metadata": Value::from_iter(self.metadata.clone()),
        });
        if let Some(reason) = self.procedure_reason() {
            error["procedure_reason"] = Value::from(reason);
        }

        let object = json!({ "error": error });
        match self.beside.clone() {
            Some(beside) => joined(object, *beside),
            None => object,
        }
    }
}

/// A bare message is an error that has arisen in this program.
impl From<String> for CommandError {
    fn from(message: String) -> Self {
        CommandError::local(message)
    }
}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        CommandError {
            reason: error.reason_name().to_owned(),
            outcome_unknown: error.outcome_unknown,
            metadata: error
                .failure
                .into_iter()
                .flat_map(|failure| failure.metadata)
                .collect(),
            message: error.message,
            ..CommandError::default()
        }
    }
}

impl From<cirrus_client::Failure> for CommandError {
    fn from(failure: cirrus_client::Failure) -> Self {
        ClientError::from(failure).into()
    }
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        let reader_gone = error.kind() == io::ErrorKind::BrokenPipe;
        CommandError {
            reader_gone,
            ..CommandError::local(error.to_string())
        }
    }
}

impl From<anyhow::Error> for CommandError {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<ClientError>() {
            Ok(error) => error.into(),
            Err(error) => CommandError::local(format!("{error:#}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use cirrus_client::Failure;

    use super::*;

    #[test]
    fn people_read_a_line_and_programs_an_object() {
        let failure = Failure::too_large(Reason::KeyTooLarge, "key", 5000, 4096);
        let error = CommandError::from(ClientError::from(failure));
        assert_eq!(
            error.for_people(false),
            "error: KEY_TOO_LARGE: key is 5000 bytes, above the limit of 4096"
        );
        let object = error.for_programs();
        assert_eq!(object["error"]["reason"], "KEY_TOO_LARGE");
        assert_eq!(object["error"]["metadata"]["limit"], "4096");
        assert_eq!(object["error"]["outcome_unknown"], false);
    }

    #[test]
    fn a_procedures_own_reason_is_told() {
        let failure =
            Failure::new(Reason::ProcedureFailed, "sold out").with("procedure_reason", "SOLD_OUT");
        let error = CommandError::from(ClientError::from(failure));
        assert_eq!(
            error.for_people(false),
            "error: PROCEDURE_FAILED: SOLD_OUT: sold out"
        );
        let object = error.beside(json!({ "cpu_us": 7 })).for_programs();
        assert_eq!(
            (&object["error"]["procedure_reason"], &object["cpu_us"]),
            (&json!("SOLD_OUT"), &json!(7))
        );
    }

    #[test]
    fn a_collection_names_the_tools_that_read_it() {
        let failure = Failure::new(Reason::WrongType, "the key holds a zset");
        let line = CommandError::from(failure).for_people(false);
        assert!(line.contains("redis-cli"), "{line}");
    }

    #[test]
    fn an_unknown_outcome_is_said_aloud() {
        let mut error = ClientError::from(Failure::new(Reason::OutcomeUnknown, "deposed"));
        error.outcome_unknown = true;
        let line = CommandError::from(error).for_people(false);
        assert_eq!(
            line,
            "error: OUTCOME_UNKNOWN: deposed (the request may have taken effect)"
        );
    }

    #[test]
    fn a_local_error_has_no_reason_for_people() {
        assert_eq!(
            CommandError::local("no such file").for_people(false),
            "error: no such file"
        );
        assert!(CommandError::from(io::Error::from(io::ErrorKind::BrokenPipe)).reader_gone);
    }
}
