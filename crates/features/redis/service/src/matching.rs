//! Matches names against patterns. Clients choose both, so this lets other tasks run in between.

use bytes::Bytes;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::{names, pattern};

use crate::backend::Backend;
use crate::metering::pause;

/// Other tasks get the thread after this many steps of matching.
const STEPS_AT_ONCE: usize = 1 << 16;
/// What each match counts as, besides the cost of its pattern.
const STEPS_PER_MATCH: usize = 64;
/// Bounds the matching for one request's counts, since other clients' writes wait behind it. It
/// takes about a tenth of a second.
pub(crate) const REQUEST_STEPS_MAX: usize = 1 << 25;
/// The limit for matching the longest channel against the patterns of one feed's listeners. A
/// message reaches at most two feeds, so a request can afford one channel.
pub(crate) const FEED_STEPS_MAX: usize = REQUEST_STEPS_MAX / 2;
/// The same for one caller's patterns, which leaves room for those of others.
pub(crate) const CALLER_STEPS_MAX: usize = FEED_STEPS_MAX / 2;

/// An upper bound on the steps for matching names against a set of patterns.
#[derive(Clone, Copy, Default)]
pub(crate) struct MatchCost {
    per_name: usize,
    per_byte: usize,
}

impl MatchCost {
    fn of(glob: &[u8]) -> MatchCost {
        // A pattern's cost is linear in the length of the name.
        let for_empty_name = pattern::cost(glob, b"");
        MatchCost {
            per_name: STEPS_PER_MATCH + for_empty_name,
            per_byte: pattern::cost(glob, b"x") - for_empty_name,
        }
    }

    pub(crate) fn include(&mut self, glob: &[u8]) {
        let cost = MatchCost::of(glob);
        self.per_name += cost.per_name;
        self.per_byte += cost.per_byte;
    }

    pub(crate) fn exclude(&mut self, glob: &[u8]) {
        let cost = MatchCost::of(glob);
        self.per_name -= cost.per_name;
        self.per_byte -= cost.per_byte;
    }

    pub(crate) fn steps(self, name_count: usize, total_bytes: usize) -> usize {
        self.per_name * name_count + self.per_byte * total_bytes
    }

    pub(crate) fn steps_for_longest_channel(self) -> usize {
        self.steps(1, names::CHANNEL_BYTES_MAX)
    }
}

pub(crate) fn check_steps(subject: &str, steps: usize, limit: usize) -> Result<(), Failure> {
    if steps > limit {
        let problem = format!(
            "{subject} may need {steps} steps to match, above the limit of {limit}; use fewer or \
             simpler patterns"
        );
        return Err(Failure::new(Reason::TooManyOperations, problem));
    }
    Ok(())
}

/// Checks the length of a channel or a pattern, which bounds the time of one match.
pub(crate) fn check_length(name: &[u8]) -> Result<(), Failure> {
    let limit = names::CHANNEL_BYTES_MAX;
    Failure::check_size(Reason::KeyTooLarge, "channel or pattern", name.len(), limit)
}

/// Keeps the names that match a pattern.
pub(crate) async fn filter_names(
    backend: &dyn Backend,
    names: Vec<Bytes>,
    glob: &[u8],
) -> Vec<Bytes> {
    let mut matcher = Matcher { backend, steps: 0 };
    let mut found = Vec::new();
    for name in names {
        if matcher.matches(glob, &name).await {
            found.push(name);
        }
    }
    found
}

/// Keeps the patterns that a name matches.
pub(crate) async fn filter_patterns(
    backend: &dyn Backend,
    globs: &[Bytes],
    name: &[u8],
) -> Vec<Bytes> {
    let mut matcher = Matcher { backend, steps: 0 };
    let mut found = Vec::new();
    for glob in globs {
        if matcher.matches(glob, name).await {
            found.push(glob.clone());
        }
    }
    found
}

struct Matcher<'b> {
    backend: &'b dyn Backend,
    /// Those since the last pause.
    steps: usize,
}

impl Matcher<'_> {
    async fn matches(&mut self, glob: &[u8], name: &[u8]) -> bool {
        let is_match = pattern::matches(glob, name);

        self.steps += STEPS_PER_MATCH + pattern::cost(glob, name);
        if self.steps >= STEPS_AT_ONCE {
            self.steps = 0;
            pause(self.backend).await;
        }
        is_match
    }
}
