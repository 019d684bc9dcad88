//! The options with which XADD and XTRIM remove a stream's oldest entries.

use super::id::Id;
use super::layout::Region;
use super::{Stream, non_negative_integer};
use crate::arguments::{Words, or_unlimited};
use crate::error::ensure;
use crate::{Context, Result};

/// With `~`, entries are trimmed in blocks, as in Redis.
const DEFAULT_BLOCK_ENTRIES: u64 = 100;
/// With `~` and without LIMIT, one command trims this many blocks at most.
const DEFAULT_LIMIT_BLOCKS: u64 = 100;

/// Which entries stay.
#[derive(Clone, Copy)]
enum Strategy {
    /// This many of the newest ones.
    MaxLength(u64),
    /// Those from this id on.
    MinId(Id),
}

/// `[<MAXLEN | MINID> [= | ~] threshold [LIMIT count]]`
#[derive(Default)]
pub(super) struct Trim {
    /// Without one, nothing is trimmed.
    strategy: Option<Strategy>,
    is_approximate: bool,
    /// `LIMIT 0` is `u64::MAX` here.
    limit: Option<u64>,
}

impl Trim {
    /// Reads the next option if it is about trimming, and returns whether it was.
    pub(super) fn accept_option(&mut self, words: &mut Words<'_>) -> Result<bool> {
        // Each option has a value, so the last word begins none.
        if words.remaining().len() < 2 {
            return Ok(false);
        }

        if words.accept("maxlen") {
            self.begin_strategy(words)?;
            let length = non_negative_integer(words.value()?, "The MAXLEN argument must be >= 0.")?;
            self.strategy = Some(Strategy::MaxLength(length as u64));
        } else if words.accept("minid") {
            self.begin_strategy(words)?;
            let id = Id::parse(words.value()?)?;
            self.strategy = Some(Strategy::MinId(id));
        } else if words.accept("limit") {
            let limit = non_negative_integer(words.value()?, "The LIMIT argument must be >= 0.")?;
            self.limit = Some(or_unlimited(limit));
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Checks that there is no strategy yet, and reads the `=` or `~` before a threshold.
    fn begin_strategy(&mut self, words: &mut Words<'_>) -> Result<()> {
        ensure(
            self.strategy.is_none(),
            "syntax error, MAXLEN and MINID options at the same time are not compatible",
        )?;

        // The last word is the threshold, whatever it looks like.
        if words.remaining().len() < 2 {
            return Ok(());
        }
        if words.accept("~") {
            self.is_approximate = true;
        } else {
            words.accept("=");
        }
        Ok(())
    }

    /// Checks that the options fit together in XADD, which needs no strategy.
    pub(super) fn check_for_xadd(&self) -> Result<()> {
        self.check_limit_has_strategy()?;
        self.check_limit_is_approximate()
    }

    /// Checks that the options fit together in XTRIM.
    pub(super) fn check_for_xtrim(&self) -> Result<()> {
        self.check_limit_has_strategy()?;
        ensure(
            self.strategy.is_some(),
            "syntax error, XTRIM must be called with a trimming strategy",
        )?;
        self.check_limit_is_approximate()
    }

    fn check_limit_has_strategy(&self) -> Result<()> {
        let is_unlimited = self.limit.is_none_or(|limit| limit == u64::MAX);
        ensure(
            self.strategy.is_some() || is_unlimited,
            "syntax error, LIMIT cannot be used without specifying a trimming strategy",
        )
    }

    fn check_limit_is_approximate(&self) -> Result<()> {
        ensure(
            self.is_approximate || self.limit.is_none(),
            "syntax error, LIMIT cannot be used without the special ~ option",
        )
    }

    /// Trims a stream, and returns how many entries it has removed.
    pub(super) fn apply(&self, context: &mut Context<'_, '_>, stream: &mut Stream) -> Result<u64> {
        let mut count = match self.strategy {
            None => return Ok(0),
            Some(Strategy::MaxLength(length)) => stream.length.saturating_sub(length),
            Some(Strategy::MinId(id)) => {
                let ranks = stream.ranks_between(context, Region::ENTRIES, id, id)?;
                ranks.start
            }
        };

        if self.is_approximate {
            let block_entries = match context.stream_block_entries {
                0 => DEFAULT_BLOCK_ENTRIES,
                configured => u64::from(configured),
            };
            count = count.min(self.limit.unwrap_or(DEFAULT_LIMIT_BLOCKS * block_entries));

            // Only whole blocks go. The newest one counts as whole even if it is not full.
            if count != stream.length {
                count -= count % block_entries;
            }
        }

        stream.remove_oldest(context, count)?;
        Ok(count)
    }
}
