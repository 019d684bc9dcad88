//! A command that a client has sent.

use bytes::Bytes;
use cirrus_redis_commands::{Error, Spec, request, table};

pub(crate) struct Command {
    pub(crate) spec: &'static Spec,
    pub(crate) words: Vec<Bytes>,
    /// As it has arrived.
    pub(crate) encoded: Bytes,
}

impl Command {
    pub(crate) fn new((encoded, words): (Bytes, Vec<Bytes>)) -> Result<Command, Error> {
        Ok(Command {
            spec: table::find(&words)?,
            words,
            encoded,
        })
    }

    pub(crate) fn decode(encoded: Bytes) -> Result<Command, Error> {
        Command::new((encoded.clone(), request::words(&encoded)?))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.spec.keys_of(&self.words)
    }
}
