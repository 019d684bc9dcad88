//! Remembers how far a lane's requests have been answered, to find out whether a refused request
//! has been overtaken.
//!
//! After a split, only answers for the new shard's slots count for its requests. The node may learn
//! of the split after those answers, so they are kept by slot. A split always gives away the
//! highest slots, so an answer replaces the earlier ones for lower slots.

/// With hashed keys, about ten answers remain.
const KEPT_MAX: usize = 64;

/// Pairs of a slot and a request's number.
#[derive(Debug, Default)]
pub(super) struct Answered(Vec<(u32, u64)>);

impl Answered {
    pub(super) fn record(&mut self, slot: u32, number: u64) {
        self.0
            .retain(|(other_slot, other)| *other_slot > slot || *other > number);
        match self.0.get_mut(KEPT_MAX - 1) {
            // Merging two pairs may fail a request, but never reorders one.
            Some(last) => *last = (slot.max(last.0), number.max(last.1)),
            None => self.0.push((slot, number)),
        }
    }

    /// Whether a request after `number` has been answered for `first_slot` or a higher one.
    pub(super) fn overtakes(&self, number: u64, first_slot: u32) -> bool {
        self.0
            .iter()
            .any(|(slot, answered)| *slot >= first_slot && *answered > number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_for_a_lower_slot_overtakes_nothing_in_the_upper_half() {
        let mut answered = Answered::default();
        answered.record(10, 9);
        answered.record(900, 3);
        assert!(answered.overtakes(5, 0) && !answered.overtakes(5, 500));
    }

    #[test]
    fn no_answer_is_forgotten_although_few_are_kept() {
        let mut answered = Answered::default();
        let answers = || (0..1000).rev().zip(1..).chain([(500, 3)]);
        answers().for_each(|(slot, number)| answered.record(slot, number));
        assert!(answers().all(|(slot, number)| answered.overtakes(number - 1, slot)));
        assert!(answered.0.len() <= KEPT_MAX && !answered.overtakes(1, 999));
    }
}
