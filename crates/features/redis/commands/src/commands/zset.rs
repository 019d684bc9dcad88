//! Single members of sorted sets, and the replies of the commands that find several.

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::members::{Members, ScoredMember};
use crate::arguments::{Words, double, lower};
use crate::error::ensure;
use crate::ranks::End;
use crate::{Context, Error, Reply, Result};

/// Opens a key. If it is missing, the set is empty.
pub(super) fn open(context: &Context<'_, '_>, key: &[u8]) -> Result<Members> {
    Members::open(context, key, ValueType::Zset)
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]`
pub(crate) fn zadd(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let command = ZAdd::parse(arguments, AddOptions::default())?;
    command.run(context)
}

/// `ZINCRBY key increment member`
pub(crate) fn zincrby(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let implied_options = AddOptions {
        increments: true,
        ..AddOptions::default()
    };
    let command = ZAdd::parse(arguments, implied_options)?;
    command.run(context)
}

/// A parsed ZADD, ZINCRBY or GEOADD.
pub(super) struct ZAdd<'a> {
    pub(super) key: &'a [u8],
    pub(super) options: AddOptions,
    pub(super) entries: Vec<AddEntry<'a>>,
}

/// A member to add or to change.
pub(super) struct AddEntry<'a> {
    pub(super) name: &'a [u8],
    /// With INCR, what is added to the old score.
    pub(super) score: f64,
}

impl<'a> ZAdd<'a> {
    /// The options in the arguments join those that the command's name implies.
    fn parse(arguments: &'a [Bytes], implied_options: AddOptions) -> Result<ZAdd<'a>> {
        let mut words = Words(&arguments[2..]);
        let options = AddOptions::parse(&mut words, implied_options);

        let (pairs, unpaired) = words.remaining().as_chunks();
        if pairs.is_empty() || !unpaired.is_empty() {
            return Err(Error::SYNTAX);
        }
        options.check_compatible()?;
        ensure(
            !options.increments || pairs.len() == 1,
            "INCR option supports a single increment-element pair",
        )?;

        // All scores are parsed first, so that a bad one changes nothing.
        let mut entries = Vec::with_capacity(pairs.len());
        for [score, name] in pairs {
            let score = double(score)?;
            entries.push(AddEntry { name, score });
        }

        Ok(ZAdd {
            key: &arguments[1],
            options,
            entries,
        })
    }

    pub(super) fn run(self, context: &mut Context<'_, '_>) -> Result<Reply> {
        let options = self.options;
        let mut set = open(context, self.key)?;

        let mut tally = Tally::default();
        for entry in &self.entries {
            // Without options, the new score does not depend on the old one, which saves a lookup.
            let new_score = if options.is_empty() {
                Some(entry.score)
            } else {
                let old_score = set.score(context, entry.name)?;
                options.new_score(old_score, entry.score)?
            };
            let Some(new_score) = new_score else {
                continue;
            };

            let old_score = set.insert(context, entry.name, new_score)?;
            tally.record(old_score, new_score);
        }

        set.save(context)?;
        Ok(tally.into_reply(options))
    }
}

/// The options of ZADD.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct AddOptions {
    /// NX: existing members are left alone.
    pub(super) only_new: bool,
    /// XX: no member is added.
    pub(super) only_existing: bool,
    /// GT: an existing member's score may only rise.
    pub(super) only_greater: bool,
    /// LT: an existing member's score may only fall.
    pub(super) only_less: bool,
    /// CH: the reply also counts the members whose scores have changed.
    pub(super) counts_changes: bool,
    /// INCR: the given score is added to the old one, and the reply is the result.
    pub(super) increments: bool,
}

impl AddOptions {
    /// Reads up to the first word that is not an option.
    fn parse(words: &mut Words<'_>, implied: AddOptions) -> AddOptions {
        let mut options = implied;
        loop {
            if words.accept("nx") {
                options.only_new = true;
            } else if words.accept("xx") {
                options.only_existing = true;
            } else if words.accept("gt") {
                options.only_greater = true;
            } else if words.accept("lt") {
                options.only_less = true;
            } else if words.accept("ch") {
                options.counts_changes = true;
            } else if words.accept("incr") {
                options.increments = true;
            } else {
                return options;
            }
        }
    }

    fn is_empty(self) -> bool {
        self == AddOptions::default()
    }

    fn check_compatible(self) -> Result<()> {
        ensure(
            !(self.only_new && self.only_existing),
            "XX and NX options at the same time are not compatible",
        )?;

        let exclusive_count =
            u8::from(self.only_new) + u8::from(self.only_greater) + u8::from(self.only_less);
        ensure(
            exclusive_count <= 1,
            "GT, LT, and/or NX options at the same time are not compatible",
        )
    }

    /// Returns the score that a member gets; `None` if a condition leaves it as it is.
    fn new_score(self, old_score: Option<f64>, given_score: f64) -> Result<Option<f64>> {
        let Some(old_score) = old_score else {
            if self.only_existing {
                return Ok(None);
            }
            return Ok(Some(given_score));
        };
        if self.only_new {
            return Ok(None);
        }

        let mut new_score = given_score;
        if self.increments {
            // The sum of the two infinities is NaN.
            new_score += old_score;
            ensure(!new_score.is_nan(), "resulting score is not a number (NaN)")?;
        }

        if self.only_greater && new_score <= old_score {
            return Ok(None);
        }
        if self.only_less && new_score >= old_score {
            return Ok(None);
        }
        Ok(Some(new_score))
    }
}

/// What a ZADD has done.
#[derive(Default)]
struct Tally {
    added_count: u64,
    changed_count: u64,
    /// `None` if no member has met the conditions.
    last_score: Option<f64>,
}

impl Tally {
    fn record(&mut self, old_score: Option<f64>, new_score: f64) {
        match old_score {
            None => self.added_count += 1,
            Some(old_score) if old_score != new_score => self.changed_count += 1,
            Some(_) => {}
        }
        self.last_score = Some(new_score);
    }

    fn into_reply(self, options: AddOptions) -> Reply {
        if options.increments {
            self.last_score.into()
        } else if options.counts_changes {
            (self.added_count + self.changed_count).into()
        } else {
            self.added_count.into()
        }
    }
}

/// `ZSCORE key member`
pub(crate) fn zscore(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let set = open(context, &arguments[1])?;
    let score = set.score(context, &arguments[2])?;
    Ok(score.into())
}

/// `ZMSCORE key member [member ...]`
pub(crate) fn zmscore(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let set = open(context, &arguments[1])?;
    set.reply_for_each_score(context, &arguments[2..], Reply::from)
}

/// `ZRANK` and `ZREVRANK`, each with `key member [WITHSCORE]`
///
/// WITHSCORE came with Redis 7.2.
pub(crate) fn rank(context: &mut Context<'_, '_>, arguments: &[Bytes], from: End) -> Result<Reply> {
    let name = &arguments[2];
    let mut options = Words(&arguments[3..]);
    let with_score = options.accept("withscore");
    if !options.is_empty() {
        return Err(Error::arity(&lower(&arguments[0])));
    }

    let set = open(context, &arguments[1])?;
    let score = match set.score(context, name)? {
        Some(score) => score,
        None if with_score => return Ok(Reply::NullArray),
        None => return Ok(Reply::Null),
    };

    let rank_from_front = set.rank(context, score, name)?;
    let rank = match from {
        End::Front => rank_from_front,
        End::Back => set.len() - 1 - rank_from_front,
    };

    if with_score {
        Ok(Reply::pair(rank, score))
    } else {
        Ok(rank.into())
    }
}

/// Where a command puts the members that it finds. Only a reply can be asked for WITHSCORES.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Output {
    Reply,
    Store,
}

/// What a reply says about each member.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Listing {
    Names,
    NamesAndScores,
}

/// Returns the reply that lists some members.
pub(super) fn reply(
    context: &Context<'_, '_>,
    members: Vec<ScoredMember>,
    listing: Listing,
) -> Reply {
    let members = members.into_iter();
    match listing {
        Listing::Names => Reply::array(members.map(|member| member.name)),
        Listing::NamesAndScores => {
            let pairs = members.map(|member| [member.name.into(), member.score.into()]);
            context.pairs_reply(pairs.collect())
        }
    }
}
