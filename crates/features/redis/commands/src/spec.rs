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

/// The words of one command that are keys: every `step`-th of `word_count` words from `first` on.
struct KeyPositions {
    first: usize,
    /// It may reach beyond the last word.
    word_count: usize,
    step: usize,
}

impl KeyPositions {
    fn of(keys: Keys, words: &[Bytes]) -> KeyPositions {
        match keys {
            Keys::None => KeyPositions::consecutive(0, 0),
            Keys::Range(first, last, step) => {
                let last = last.rem_euclid(words.len() as isize) as usize;
                KeyPositions {
                    first,
                    word_count: last + 1 - first,
                    step,
                }
            }
            Keys::Counted(count_index) => KeyPositions::after_count(words, count_index),
            Keys::Store => KeyPositions::after_count(words, 2),
            Keys::Streams => KeyPositions::after_streams(words),
        }
    }

    fn consecutive(first: usize, word_count: usize) -> KeyPositions {
        KeyPositions {
            first,
            word_count,
            step: 1,
        }
    }

    fn after_count(words: &[Bytes], count_index: usize) -> KeyPositions {
        let count = parse_integer(&words[count_index]).unwrap_or(0);
        KeyPositions::consecutive(count_index + 1, count.max(0) as usize)
    }

    fn after_streams(words: &[Bytes]) -> KeyPositions {
        // The names after GROUP are skipped, since a group or a consumer may be called "streams".
        let first_option = if is(&words[1], "group") { 4 } else { 1 };
        let keyword = (first_option..words.len()).find(|index| is(&words[*index], "streams"));
        let first = keyword.map_or(words.len(), |index| index + 1);

        // The other half has an id for each key.
        KeyPositions::consecutive(first, (words.len() - first) / 2)
    }
}

impl Spec {
    /// Returns a command's keys, as far as it is well-formed. Those in options, as after STORE, are
    /// left out.
    pub fn keys_of<'a>(&self, words: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let destination = match self.keys {
            Keys::Store => words.get(1),
            _ => None,
        };

        let positions = KeyPositions::of(self.keys, words);
        let other_keys = words[positions.first..]
            .iter()
            .take(positions.word_count)
            .step_by(positions.step);
        destination.into_iter().chain(other_keys)
    }

    /// Whether scripts and procedures can call it.
    pub fn is_callable(&self) -> bool {
        self.run.is_some()
    }

    /// Whether the command may have this many words, with its name.
    pub(crate) fn accepts_word_count(&self, word_count: usize) -> bool {
        let word_count = word_count as i64;
        if self.arity < 0 {
            word_count >= -self.arity
        } else {
            word_count == self.arity
        }
    }
}
