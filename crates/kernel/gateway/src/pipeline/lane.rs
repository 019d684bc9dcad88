//! Keeps one pipeline's requests to one shard in order. These requests form a lane.
//!
//! Requests to a shard take effect in the order in which they were sent. Writes go to the shard's
//! executor, the task that runs its commands. The executor preserves their order, so writes need
//! not wait for each other. Reads usually run outside the executor. To keep the order,
//! - a read runs outside the executor only if no write of its lane is running. Otherwise it is sent
//!   to the executor after the writes, so that it sees their effects;
//! - a write waits until earlier reads have been answered.
//!
//! If another node leads the shard, the lane switches to that node once no request is running here.
//! From then on, that node preserves the order. If no node leads, or that node refuses a request,
//! the lane pauses, and then begins again here.
//!
//! A node that has only just become the leader may refuse one request and accept the next, which
//! would overtake the first. So a new leader, whether this node or another, gets a single request
//! until it has accepted one.

use std::collections::VecDeque;

use cirrus_replication::Recipient;

use super::answered::Answered;

/// The lowest slot, from which on the answers for all slots count.
pub(super) const ANY_SLOT: u32 = 0;

/// How a request accesses the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// What runs a request on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Runner {
    /// Outside the executor, concurrently with other reads.
    Reader,
    /// In the shard's executor.
    Executor,
}

/// What to do with the next request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<T> {
    Run(Runner, T),
    /// Send the request to this leader.
    Relay(Recipient, T),
    /// Fail a refused request, since a later one may have taken effect, and sending it again would
    /// reverse their order.
    Overtaken(T),
}

/// A request that was refused without effect.
#[derive(Debug)]
struct Refused<T> {
    number: u64,
    access: Access,
    request: T,
}

/// The state of one shard's requests on one pipeline. Requests are numbered in the order in which
/// they were sent.
#[derive(Debug)]
pub(super) struct Lane<T> {
    /// The shard's leader; `None` if that is this node.
    leader: Option<Recipient>,
    /// The node that accepted the last relayed request.
    accepting: Option<Recipient>,
    /// Whether this node accepted the last request that it was given.
    is_accepting_here: bool,
    reads: usize,
    commands: usize,
    /// The number of requests that another node has not answered yet.
    relayed: usize,
    waiting: VecDeque<(Access, T)>,
    /// Whether the lane waits before it tries again to find a leader.
    paused: bool,
    /// Requests that were refused because this node does not lead the shard. They are sent again
    /// before all others, in their original order.
    refused: Vec<Refused<T>>,
    answered: Answered,
}

impl<T> Default for Lane<T> {
    fn default() -> Self {
        Lane {
            leader: None,
            accepting: None,
            is_accepting_here: false,
            reads: 0,
            commands: 0,
            relayed: 0,
            waiting: VecDeque::new(),
            paused: false,
            refused: Vec::new(),
            answered: Answered::default(),
        }
    }
}

impl<T> Lane<T> {
    /// Adds the next request.
    pub(super) fn arrive(&mut self, access: Access, request: T) {
        self.waiting.push_back((access, request));
    }

    /// Returns the next request if it may be sent now, and where to send it.
    pub(super) fn next(&mut self) -> Option<Step<T>> {
        if self.paused {
            return None;
        }

        let is_idle_here = self.reads + self.commands == 0;
        if !self.refused.is_empty() {
            // The requests under way may be refused too, or may overtake the refused ones.
            if !is_idle_here || self.relayed > 0 {
                return None;
            }
            if let Some(request) = self.take_overtaken() {
                return Some(Step::Overtaken(request));
            }
            self.requeue_refused();
        }

        let (access, _) = self.waiting.front()?;
        if let Some(leader) = &self.leader {
            // A new leader gets a single request until it has accepted one.
            let may_relay = is_idle_here && (self.relayed == 0 || self.accepting == self.leader);
            if !may_relay {
                return None;
            }
            let (_, request) = self.waiting.pop_front()?;
            self.relayed += 1;
            return Some(Step::Relay(leader.clone(), request));
        }

        // This node, too, gets a single request until it has accepted one.
        if !is_idle_here && !self.is_accepting_here {
            return None;
        }
        let runner = match access {
            Access::Read if self.commands == 0 => Runner::Reader,
            // An earlier read must not see this write.
            Access::Write if self.reads > 0 => return None,
            Access::Read | Access::Write => Runner::Executor,
        };
        let (_, request) = self.waiting.pop_front()?;
        match runner {
            Runner::Reader => self.reads += 1,
            Runner::Executor => self.commands += 1,
        }
        Some(Step::Run(runner, request))
    }

    /// Takes out a refused request that a later one has overtaken, if there is one.
    fn take_overtaken(&mut self) -> Option<T> {
        let place = self
            .refused
            .iter()
            .position(|refused| self.is_overtaken(refused.number, ANY_SLOT))?;
        Some(self.refused.swap_remove(place).request)
    }

    /// Puts the refused requests before all that wait, in their original order.
    fn requeue_refused(&mut self) {
        self.refused.sort_by_key(|refused| refused.number);
        for refused in self.refused.drain(..).rev() {
            self.waiting.push_front((refused.access, refused.request));
        }
    }

    /// Records that a request that ran here has been answered.
    pub(super) fn answered(&mut self, runner: Runner, number: u64, slot: u32) {
        self.leave(runner);
        self.is_accepting_here = true;
        self.accepting = None;
        self.answered.record(slot, number);
    }

    /// Handles a request that this node refused without effect. The request will be sent to the
    /// node at `leader`. If there is no leader, the lane pauses. If a later request has already
    /// been answered, returns `request` instead, since sending it now would reverse their order.
    pub(super) fn refused(
        &mut self,
        runner: Runner,
        number: u64,
        access: Access,
        request: T,
        leader: Option<Recipient>,
    ) -> Result<(), T> {
        self.leave(runner);
        self.is_accepting_here = false;
        if self.is_overtaken(number, ANY_SLOT) {
            return Err(request);
        }
        self.paused = leader.is_none();
        self.leader = leader;
        self.refused.push(Refused {
            number,
            access,
            request,
        });
        Ok(())
    }

    /// Records that a relayed request has been answered. Forgets the leader once the lane has run
    /// empty, since the leader may be another by the next request. That request goes to this node,
    /// which knows the current leader.
    pub(super) fn relay_answered(&mut self, number: u64, slot: u32) {
        self.accepting.clone_from(&self.leader);
        self.answered.record(slot, number);
        self.leave_relay();
    }

    fn leave_relay(&mut self) {
        self.relayed -= 1;
        if self.relayed == 0 {
            self.leader = None;
        }
    }

    /// Handles a relayed request that the other node refused without effect. The lane pauses.
    pub(super) fn relay_refused(&mut self, number: u64, access: Access, request: T) {
        self.relayed -= 1;
        self.leader = None;
        self.accepting = None;
        self.paused = true;
        self.refused.push(Refused {
            number,
            access,
            request,
        });
    }

    /// Stops counting a request that had no effect, and that this lane will not send again.
    /// `runner` is where it was to run on this node; `None` if it was relayed to another node.
    pub(super) fn withdraw(&mut self, runner: Option<Runner>) {
        match runner {
            Some(runner) => {
                self.leave(runner);
                self.is_accepting_here = false;
            }
            None => self.leave_relay(),
        }
    }

    /// Whether a later request has been answered for `first_slot` or a higher one.
    pub(super) fn is_overtaken(&self, number: u64, first_slot: u32) -> bool {
        self.answered.overtakes(number, first_slot)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reads + self.commands + self.relayed == 0
            && self.waiting.is_empty()
            && self.refused.is_empty()
    }

    /// Ends a pause.
    pub(super) fn resume(&mut self) {
        self.paused = false;
    }

    fn leave(&mut self, runner: Runner) {
        match runner {
            Runner::Reader => self.reads -= 1,
            Runner::Executor => self.commands -= 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn other_node() -> Recipient {
        Recipient {
            node_id: 2,
            address: "b".into(),
        }
    }

    fn lane(requests: &[(Access, u64)]) -> Lane<u64> {
        let mut lane = Lane {
            accepting: Some(other_node()),
            is_accepting_here: true,
            ..Lane::default()
        };
        for (access, number) in requests {
            lane.arrive(*access, *number);
        }
        lane
    }

    fn steps(lane: &mut Lane<u64>) -> Vec<Step<u64>> {
        std::iter::from_fn(|| lane.next()).collect()
    }

    use Access::{Read, Write};
    use Runner::{Executor, Reader};
    use Step::{Relay, Run};

    #[test]
    fn writes_do_not_wait_for_each_other() {
        let mut lane = lane(&[(Write, 1), (Write, 2), (Write, 3)]);
        assert_eq!(
            steps(&mut lane),
            [Run(Executor, 1), Run(Executor, 2), Run(Executor, 3)]
        );
    }

    #[test]
    fn reads_alone_run_beside_the_executor() {
        let mut lane = lane(&[(Read, 1), (Read, 2)]);
        assert_eq!(steps(&mut lane), [Run(Reader, 1), Run(Reader, 2)]);
    }

    #[test]
    fn a_read_after_a_write_joins_it_in_the_executor() {
        let mut lane = lane(&[(Write, 1), (Read, 2), (Write, 3)]);
        assert_eq!(
            steps(&mut lane),
            [Run(Executor, 1), Run(Executor, 2), Run(Executor, 3)]
        );
    }

    #[test]
    fn a_write_after_a_read_waits_for_it_and_holds_what_follows() {
        let mut lane = lane(&[(Read, 1), (Write, 2), (Read, 3)]);
        assert_eq!(steps(&mut lane), [Run(Reader, 1)]);
        lane.answered(Reader, 1, 0);
        assert_eq!(steps(&mut lane), [Run(Executor, 2), Run(Executor, 3)]);
    }

    #[test]
    fn refused_requests_go_to_the_leader_first_and_in_order() {
        let mut lane = lane(&[(Write, 1), (Write, 2)]);
        assert_eq!(steps(&mut lane).len(), 2);
        lane.arrive(Write, 3);
        assert_eq!(
            lane.refused(Executor, 2, Write, 2, Some(other_node())),
            Ok(())
        );
        assert_eq!(steps(&mut lane), [], "1 is under way here");
        assert_eq!(
            lane.refused(Executor, 1, Write, 1, Some(other_node())),
            Ok(())
        );
        lane.arrive(Read, 4);
        let relayed = |number| Relay(other_node(), number);
        assert_eq!(
            steps(&mut lane),
            [1, 2]
                .map(relayed)
                .into_iter()
                .chain([3, 4].map(relayed))
                .collect::<Vec<_>>()
        );
    }

    #[test]
    fn a_refused_request_is_not_sent_after_a_later_one_took_effect() {
        let mut lane = lane(&[(Write, 1), (Write, 2)]);
        assert_eq!(steps(&mut lane).len(), 2);
        lane.answered(Executor, 2, 0);
        assert_eq!(
            lane.refused(Executor, 1, Write, 1, Some(other_node())),
            Err(1)
        );
    }

    #[test]
    fn without_a_leader_requests_wait_and_keep_their_order() {
        let mut lane = lane(&[(Write, 1), (Write, 2)]);
        assert_eq!(steps(&mut lane).len(), 2);
        assert_eq!(lane.refused(Executor, 1, Write, 1, None), Ok(()));
        assert_eq!(lane.refused(Executor, 2, Write, 2, None), Ok(()));
        lane.arrive(Write, 3);
        assert_eq!(steps(&mut lane), []);
        lane.resume();
        assert_eq!(
            steps(&mut lane),
            [Run(Executor, 1)],
            "this node may become the leader between two requests"
        );
        lane.answered(Executor, 1, 0);
        assert_eq!(steps(&mut lane), [Run(Executor, 2), Run(Executor, 3)]);
    }

    /// Returns a lane that has relayed the writes 1 and 2.
    fn relaying() -> Lane<u64> {
        let mut lane = lane(&[(Write, 1)]);
        assert_eq!(steps(&mut lane).len(), 1);
        assert_eq!(
            lane.refused(Executor, 1, Write, 1, Some(other_node())),
            Ok(())
        );
        lane.arrive(Write, 2);
        assert_eq!(
            steps(&mut lane),
            [Relay(other_node(), 1), Relay(other_node(), 2)]
        );
        lane
    }

    #[test]
    fn a_leader_is_forgotten_once_the_lane_runs_empty() {
        let mut lane = relaying();
        lane.relay_answered(1, 0);
        lane.relay_answered(2, 0);
        lane.arrive(Write, 3);
        assert_eq!(steps(&mut lane), [Run(Executor, 3)]);
    }

    #[test]
    fn what_a_deposed_leader_refuses_is_sent_again_unless_it_was_overtaken() {
        for is_overtaken in [false, true] {
            let mut lane = relaying();
            lane.relay_refused(1, Write, 1);
            lane.arrive(Write, 3);
            lane.resume();
            assert_eq!(steps(&mut lane), [], "2 is under way");
            if is_overtaken {
                lane.relay_answered(2, 0);
                assert_eq!(steps(&mut lane), [Step::Overtaken(1), Run(Executor, 3)]);
            } else {
                lane.relay_refused(2, Write, 2);
                lane.resume();
                assert_eq!(steps(&mut lane), [Run(Executor, 1)]);
                lane.answered(Executor, 1, 0);
                assert_eq!(steps(&mut lane), [Run(Executor, 2), Run(Executor, 3)]);
            }
        }
    }
}
