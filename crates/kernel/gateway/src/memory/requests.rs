//! Limits the memory of complete requests, by their decoded size.
//!
//! Nested lists take many times their encoded size. The permit counts one copy. Forwarding a
//! request or running a live query makes further ones, so the real memory can be a small multiple
//! of the budget.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_proto::internal::v1::{Caller, Command};
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason};
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// A smaller request takes no more memory than the task that serves it, so the limits on the number
/// of requests bound it. It is served even if the budget is used up.
pub(crate) const COUNTED_FROM_BYTES: usize = 8 * 1024;

/// How often the permit of a cancelled request checks whether a shard still has its command.
const COMMAND_POLL: Duration = Duration::from_millis(20);

/// The memory that all requests on a node share.
pub(crate) struct RequestBudget {
    kibibytes: Limiter,
}

/// Counts a request's memory until its last clone is dropped. The default counts nothing.
#[derive(Clone, Default)]
pub struct RequestPermit(Option<Arc<Held>>);

/// A decoded request, with the permit for its memory.
pub struct Decoded<M> {
    /// The request.
    pub message: M,
    /// Must be kept until the request is answered.
    pub permit: RequestPermit,
}

struct Held {
    /// Only `None` while this is being dropped.
    permit: Option<Permit>,
    command: Mutex<Weak<Command>>,
}

impl RequestBudget {
    pub(crate) fn new(limits: &Limits) -> RequestBudget {
        let capacity = 2 * limits.request_bytes.div_ceil(1024);
        RequestBudget {
            kibibytes: Limiter::of_kibibytes("requests", "KiB of requests", capacity),
        }
    }

    /// Takes a permit, if these bytes fit into the budget and the caller is within its share.
    pub(crate) fn reserve(&self, caller: &Caller, bytes: usize) -> Result<RequestPermit, Failure> {
        if bytes < COUNTED_FROM_BYTES {
            return Ok(RequestPermit::default());
        }

        // A service's largest request must fit on a small node, and leave room for other callers.
        let weight = bytes.div_ceil(1024).min(self.kibibytes.capacity() / 2);
        // Unlike a new permit, one that grows never exceeds the capacity.
        let mut permit = self.kibibytes.try_acquire(Tenant::of_caller(caller))?;
        permit.try_resize(weight)?;

        let held = Held {
            permit: Some(permit),
            command: Mutex::default(),
        };
        Ok(RequestPermit(Some(Arc::new(held))))
    }
}

/// Checks the decoded size of an end user's request. The largest value fits, also as base64.
pub(crate) fn check_end_user_limit(bytes: usize, limits: &Limits) -> Result<(), Failure> {
    let limit = 2 * limits.value_bytes.max(Limits::DEFAULT.value_bytes);
    if bytes <= limit {
        return Ok(());
    }

    let message = format!(
        "the request takes about {bytes} bytes in memory, above the limit of {limit} for end \
         users; send fewer or smaller values, use a service account, or raise limits.value_bytes \
         to half of the request's size"
    );
    Err(Failure {
        message,
        ..Failure::too_large(Reason::ValueTooLarge, "request", bytes, limit)
    })
}

impl RequestPermit {
    /// Makes the permit last as long as the request's command. If the client cancels the request,
    /// the command stays in its shard's queue until its turn comes.
    #[inline]
    pub fn extend_to(&self, command: &Arc<Command>) {
        if let Some(held) = &self.0 {
            *held.command.lock() = Arc::downgrade(command);
        }
    }
}

impl fmt::Debug for RequestPermit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RequestPermit")
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let command = std::mem::take(self.command.get_mut());
        if command.strong_count() == 0 {
            return;
        }
        // Without a runtime, the node has stopped.
        let Ok(runtime) = Handle::try_current() else {
            return;
        };

        let permit = self.permit.take();
        runtime.spawn(async move {
            while command.strong_count() > 0 {
                tokio::time::sleep(COMMAND_POLL).await;
            }
            drop(permit);
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::internal::v1::CallerKind;

    use super::*;

    const MIB: usize = 1 << 20;

    fn subject(number: usize) -> Caller {
        Caller {
            kind: CallerKind::Jwt.into(),
            name: number.to_string().into(),
            ..Caller::default()
        }
    }

    fn take_all(budget: &RequestBudget, caller: &Caller, bytes: usize) -> Vec<RequestPermit> {
        std::iter::from_fn(|| budget.reserve(caller, bytes).ok()).collect()
    }

    #[test]
    fn greedy_end_users_leave_room_for_other_end_users_and_for_services() {
        let budget = RequestBudget::new(&Limits::DEFAULT);
        let mut held = take_all(&budget, &subject(0), 2 * MIB);
        assert!(budget.kibibytes.in_use() < budget.kibibytes.capacity() / 4);

        for number in 1..10 {
            held.extend(take_all(&budget, &subject(number), 2 * MIB));
        }
        budget.reserve(&subject(10), 2 * MIB).unwrap();

        for number in 10..1000 {
            held.extend(take_all(&budget, &subject(number), 2 * MIB));
        }
        budget.reserve(&Caller::account("shop"), 4 * MIB).unwrap();
        budget.reserve(&subject(0), 1000).unwrap();
    }

    #[test]
    fn a_request_above_the_budget_is_served_and_keeps_nobody_out() {
        let budget = RequestBudget::new(&Limits::DEFAULT);
        let held = take_all(&budget, &Caller::account("shop"), 140 * MIB);
        assert_eq!(held.len(), 1);
        budget.reserve(&subject(0), 2 * MIB).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_counts_while_its_command_is_queued() {
        let budget = RequestBudget::new(&Limits::DEFAULT);
        let queued = Arc::new(Command::default());
        let permit = budget.reserve(&subject(0), MIB).unwrap();
        permit.extend_to(&queued);

        drop(permit);
        tokio::time::sleep(2 * COMMAND_POLL).await;
        assert_eq!(budget.kibibytes.in_use(), 1024);

        drop(queued);
        tokio::time::sleep(2 * COMMAND_POLL).await;
        assert_eq!(budget.kibibytes.in_use(), 0);
    }
}
