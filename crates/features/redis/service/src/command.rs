//! A command that a client has sent.

use bytes::Bytes;
use cirrus_redis_commands::{Error, Kind, Spec, request, table};

/// A well-formed request with at least one word. It may still name no command.
pub(crate) struct Request {
    /// As it has arrived.
    pub(crate) encoded: Bytes,
    pub(crate) words: Vec<Bytes>,
}

/// A request that names a known command, and has a valid number of arguments for it.
pub(crate) struct Command {
    pub(crate) spec: &'static Spec,
    pub(crate) words: Vec<Bytes>,
    /// As it has arrived.
    pub(crate) encoded: Bytes,
}

impl Command {
    pub(crate) fn new(request: Request) -> Result<Command, Error> {
        Ok(Command {
            spec: table::find(&request.words)?,
            words: request.words,
            encoded: request.encoded,
        })
    }

    pub(crate) fn decode(encoded: Bytes) -> Result<Command, Error> {
        let words = request::words(&encoded)?;
        Command::new(Request { encoded, words })
    }

    pub(crate) fn into_request(self) -> Request {
        Request {
            encoded: self.encoded,
            words: self.words,
        }
    }

    /// Returns the words after the command's name and, if it has one, its subcommand.
    pub(crate) fn arguments(&self) -> &[Bytes] {
        if self.spec.name.contains('|') {
            &self.words[2..]
        } else {
            &self.words[1..]
        }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.spec.keys_of(&self.words)
    }

    /// Whether it concerns only the connection or the node.
    pub(crate) fn is_local(&self) -> bool {
        self.spec.kind == Kind::Local
    }

    /// Whether it subscribes or unsubscribes.
    pub(crate) fn changes_subscriptions(&self) -> bool {
        self.spec.name.ends_with("subscribe")
    }

    pub(crate) fn unsubscribes(&self) -> bool {
        self.spec.name.ends_with("unsubscribe")
    }

    /// Whether the commands that follow would do or answer something else without it.
    pub(crate) fn affects_later_commands(&self) -> bool {
        matches!(
            self.spec.name,
            "select" | "hello" | "discard" | "client|reply"
        )
    }

    /// Whether it replaces or ends the login, which a client may do even after its credentials have
    /// expired.
    pub(crate) fn changes_login(&self) -> bool {
        match self.spec.name {
            "auth" | "reset" | "quit" => true,
            "hello" => {
                // HELLO version [AUTH name password] [SETNAME name], with the options in any order.
                let mut options = self.words.iter().skip(2).step_by(2);
                options.any(|option| option.eq_ignore_ascii_case(b"auth"))
            }
            _ => false,
        }
    }
}
