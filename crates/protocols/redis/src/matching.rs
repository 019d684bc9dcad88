//! Matches names against patterns. Clients choose both, so this lets other tasks run in between.

use bytes::Bytes;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::{Error, names, pattern};

use crate::backend::Backend;
use crate::metering::pause;

/// Other tasks get the thread after this many steps of matching.
const STEPS_AT_ONCE: usize = 1 << 16;
/// What each match counts as, besides the cost of its pattern.
const STEPS_PER_MATCH: usize = 64;
/// The limit for a [`MatchBudget`]. It takes about a tenth of a second.
const BUDGET_STEPS: usize = 1 << 25;

/// Bounds the matching for one request's counts, since other clients' writes wait behind it.
#[derive(Default)]
pub(crate) struct MatchBudget {
    steps: usize,
}

impl MatchBudget {
    /// Pays in advance for matching a name against patterns.
    pub(crate) fn spend(&mut self, globs: &[Bytes], name: &[u8]) -> Result<(), Failure> {
        for glob in globs {
            self.steps += STEPS_PER_MATCH + pattern::cost(glob, name);
            if self.steps > BUDGET_STEPS {
                let problem = format!("patterns need more than the limit of {BUDGET_STEPS} steps");
                return Err(Failure::new(Reason::TooManyOperations, problem));
            }
        }
        Ok(())
    }
}

/// Checks the length of a channel or a pattern, which bounds the time of one match.
pub(crate) fn check_length(name: &[u8]) -> Result<(), Error> {
    let limit = names::CHANNEL_BYTES_MAX;
    if name.len() > limit {
        let failure =
            Failure::too_large(Reason::KeyTooLarge, "channel or pattern", name.len(), limit);
        return Err(failure.into());
    }
    Ok(())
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
    globs: Vec<Bytes>,
    name: &[u8],
) -> Vec<Bytes> {
    let mut matcher = Matcher { backend, steps: 0 };
    let mut found = Vec::new();
    for glob in globs {
        if matcher.matches(&glob, name).await {
            found.push(glob);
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
