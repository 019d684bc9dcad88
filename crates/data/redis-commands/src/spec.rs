//! A command's row in the table.

use bytes::Bytes;

use crate::arguments::{is, parse_integer};
use crate::{Context, Reply, Result};

/// Runs a command. The arguments begin with its name, and their number fits its arity.
pub(crate) type Run = fn(&mut Context<'_, '_>, &[Bytes]) -> Result<Reply>;

/// Everything that is known about a command before it runs.
#[derive(Debug)]
pub struct Spec {
    /// In lower case. A subcommand's is `command|subcommand`.
    pub name: &'static str,
    /// The number of words, with the name. If negative, the least number.
    pub arity: i64,
    /// What it does to data.
    pub kind: Kind,
    /// Where its keys are.
    pub keys: Keys,
    /// Whether it may wait for other clients.
    pub blocks: bool,
    /// Its group in Redis's documentation.
    pub group: &'static str,
    /// `None` for what only a connection or a virtual machine can do.
    pub(crate) run: Option<Run>,
}

/// What a command does to data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// It concerns only the connection or the node.
    Local,
    /// It needs the right to read its keys.
    Read,
    /// Like `Write`, but it works on a full disk.
    Free,
    /// It also needs the right to write its first key, and any other one that it changes.
    Write,
}

/// Where a command's keys are among its words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys {
    /// It has none.
    None,
    /// The first, the last, and the step. A negative index counts from the end.
    Range(usize, isize, usize),
    /// After their number, which has this index.
    Counted(usize),
    /// A destination, and then the number of sources.
    Store,
    /// The first half of what follows STREAMS.
    Streams,
}

impl Spec {
    /// Returns a command's keys, as far as it is well-formed. Those in options, as after STORE, are
    /// left out.
    pub fn keys_of<'a>(&self, words: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let counted = |at: usize| {
            (
                at + 1,
                parse_integer(&words[at]).map_or(0, |count| count.max(0) as usize),
                1,
            )
        };
        let (first, count, step) = match self.keys {
            Keys::None => (0, 0, 1),
            Keys::Range(first, last, step) => (
                first,
                last.rem_euclid(words.len() as isize) as usize + 1 - first,
                step,
            ),
            Keys::Counted(at) => counted(at),
            Keys::Store => counted(2),
            Keys::Streams => {
                let from = if is(&words[1], "group") { 4 } else { 1 };
                let first = (from..words.len())
                    .find(|at| is(&words[*at], "streams"))
                    .map_or(words.len(), |at| at + 1);
                (first, (words.len() - first) / 2, 1)
            }
        };
        let destination = words.get(1).filter(|_| self.keys == Keys::Store);
        destination
            .into_iter()
            .chain(words[first..].iter().take(count).step_by(step))
    }

    /// Whether scripts and procedures can call it.
    pub fn is_callable(&self) -> bool {
        self.run.is_some()
    }
}
