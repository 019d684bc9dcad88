//! Remembers how far a lane's requests have been answered, to find out whether a refused request
//! has been overtaken.
//!
//! After a split, only answers for the new shard's slots count for its requests. The node may learn
//! of the split after those answers, so they are kept by slot. A split always gives away the
//! highest slots, so an answer replaces the earlier ones for lower slots.

/// With hashed keys, about ten answers remain.
const KEPT_MAX: usize = 64;

/// The answers that may have overtaken a request.
#[derive(Debug, Default)]
pub(super) struct Answered(Vec<Answer>);

#[derive(Debug)]
struct Answer {
    slot: u32,
    /// The request's place in the pipeline.
    number: u64,
}

impl Answered {
    /// Records an answer, and forgets those that are neither for a higher slot nor later.
    pub(super) fn record(&mut self, slot: u32, number: u64) {
        self.0
            .retain(|answer| answer.slot > slot || answer.number > number);

        match self.0.get_mut(KEPT_MAX - 1) {
            // The list is full. Merging two answers may fail a request, but never reorders one.
            Some(last) => {
                last.slot = last.slot.max(slot);
                last.number = last.number.max(number);
            }
            None => self.0.push(Answer { slot, number }),
        }
    }

    /// Whether a request after `number` has been answered for `first_slot` or a higher one.
    pub(super) fn overtakes(&self, number: u64, first_slot: u32) -> bool {
        self.0
            .iter()
            .any(|answer| answer.slot >= first_slot && answer.number > number)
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
