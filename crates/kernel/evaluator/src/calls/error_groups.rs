//! Groups failed calls by their causes, for `cirrus proc errors`.
//!
//! A cause has nothing that a caller chooses, such as a message or a key. So a flood of failures
//! only raises a count, and pushes out no other group.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use cirrus_lua::Frame;
use cirrus_lua::modules::PATH_BYTES_MAX;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{CallErrorGroup, CallRequest, ListCallErrorsResponse, LuaFrame};
use cirrus_proto::{Failure, Principal, Reason};

/// Maximum number of groups on a node, and in an answer. With the limits below, a group has about
/// 6 KiB at most.
const GROUPS_MAX: usize = 256;
const MESSAGE_BYTES_MAX: usize = 1024;
const USER_BYTES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;

/// A call that has just failed.
pub(super) struct FailedCall<'a> {
    pub(super) library: &'a str,
    pub(super) library_version: u64,
    pub(super) function: &'a str,
    pub(super) request: &'a CallRequest,
    pub(super) principal: Principal<'a>,
    pub(super) failure: &'a Failure,
    pub(super) stack: &'a [Frame],
}

impl FailedCall<'_> {
    /// Returns a group with only this call.
    pub(super) fn to_group(&self, node_id: u64, now_ms: u64) -> CallErrorGroup {
        let frames = self.stack.iter().map(|frame| LuaFrame {
            library: truncated(&frame.source, PATH_BYTES_MAX),
            line: frame.line,
            function: truncated(frame.function.as_deref().unwrap_or(""), NAME_BYTES_MAX),
        });
        let request_id = self.request.request_id.as_ref();

        let mut group = CallErrorGroup {
            library: self.library.to_owned(),
            library_version: self.library_version,
            function: truncated(self.function, NAME_BYTES_MAX),
            reason: self.failure.reason.as_str().to_owned(),
            chosen_code: self
                .failure
                .metadata
                .get("code")
                .cloned()
                .unwrap_or_default(),
            count: 1,
            first_at_ms: now_ms,
            last_at_ms: now_ms,
            node_id,
            message: truncated(&self.failure.message, MESSAGE_BYTES_MAX),
            stack: frames.collect(),
            user: truncated_user(routing_key(&self.request.key)),
            request_id: request_id.map(|id| id.to_text()).unwrap_or_default(),
            ..CallErrorGroup::default()
        };
        if let Principal::Client(caller) = self.principal {
            group.caller = caller.label();
            group.end_user = truncated_user(caller.end_user().unwrap_or_default());
        }
        group
    }
}

fn truncated(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].to_owned()
}

/// Returns a copy, which does not keep its request in memory.
fn truncated_user(user: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&user[..user.len().min(USER_BYTES_MAX)])
}

/// What the calls of a group have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Cause {
    library: String,
    library_version: u64,
    function: String,
    reason: String,
    chosen_code: String,
    /// The library and the line of the innermost frame.
    position: Option<(String, u32)>,
}

impl Cause {
    fn of(group: &CallErrorGroup) -> Cause {
        // The line at which a call is killed is a matter of chance.
        let was_killed = matches!(
            Reason::parse(&group.reason),
            Some(Reason::CallTimeout | Reason::CallKilled)
        );
        let innermost = group.stack.first().filter(|_| !was_killed);
        Cause {
            library: group.library.clone(),
            library_version: group.library_version,
            function: group.function.clone(),
            reason: group.reason.clone(),
            chosen_code: group.chosen_code.clone(),
            position: innermost.map(|frame| (frame.library.clone(), frame.line)),
        }
    }
}

/// Failed calls by their causes: those of one node, or the merged ones of several.
#[derive(Default)]
pub struct ErrorGroups(BTreeMap<Cause, CallErrorGroup>);

impl ErrorGroups {
    /// Adds a group's calls. Returns whether their cause is new.
    pub fn merge(&mut self, added: CallErrorGroup) -> bool {
        let known = match self.0.entry(Cause::of(&added)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(added);
                return true;
            }
        };

        let count = known.count + added.count;
        let first_at_ms = known.first_at_ms.min(added.first_at_ms);
        if added.last_at_ms >= known.last_at_ms {
            *known = added;
        }
        known.count = count;
        known.first_at_ms = first_at_ms;
        false
    }

    /// Drops the groups that have been quiet for longest, if there are too many.
    pub(super) fn evict(&mut self) {
        while self.0.len() > GROUPS_MAX {
            let oldest = self.0.iter().min_by_key(|(_, group)| group.last_at_ms);
            let cause = oldest.expect("there are groups").0.clone();
            self.0.remove(&cause);
        }
    }

    /// Returns the groups of a library, or all if its name is empty, the latest first.
    pub fn list(&self, library: &str) -> ListCallErrorsResponse {
        let is_wanted = |group: &&CallErrorGroup| library.is_empty() || group.library == library;
        let mut groups: Vec<_> = self.0.values().filter(is_wanted).cloned().collect();
        groups.sort_by_key(|group| Reverse(group.last_at_ms));

        let omitted_groups = groups.len().saturating_sub(GROUPS_MAX) as u32;
        groups.truncate(GROUPS_MAX);
        ListCallErrorsResponse {
            groups,
            omitted_groups,
            unreachable_node_ids: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(line: u32, at_ms: u64) -> CallErrorGroup {
        CallErrorGroup {
            count: 1,
            first_at_ms: at_ms,
            last_at_ms: at_ms,
            message: format!("at {at_ms}"),
            stack: vec![LuaFrame {
                line,
                ..LuaFrame::default()
            }],
            ..CallErrorGroup::default()
        }
    }

    #[test]
    fn a_group_counts_all_calls_and_shows_the_latest_in_whichever_order_they_come() {
        for times in [[1, 2, 3], [3, 1, 2], [2, 3, 1]] {
            let mut groups = ErrorGroups::default();
            let were_new = times.map(|at_ms| groups.merge(failure(7, at_ms)));
            assert_eq!(were_new, [true, false, false]);

            let expected = CallErrorGroup {
                count: 3,
                first_at_ms: 1,
                ..failure(7, 3)
            };
            assert_eq!(groups.list("").groups, [expected]);
        }
    }

    #[test]
    fn of_too_many_causes_the_latest_stay() {
        let mut groups = ErrorGroups::default();
        for line in 0..300 {
            groups.merge(failure(line, line.into()));
        }
        let before = groups.list("");
        assert_eq!(before.omitted_groups, 44);
        assert_eq!(before.groups[0], failure(299, 299));

        groups.evict();
        assert_eq!(groups.list("").groups, before.groups);
        assert_eq!(groups.list("").omitted_groups, 0);
    }
}
