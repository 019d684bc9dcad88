//! The law by which a capacity is shared. The crate's introduction has an example.

use crate::holdings::Held;

/// A tenant may hold this many times as many permits as remain free. So it can take three quarters
/// of those that were free when it began.
const HELD_PER_FREE: usize = 3;
/// The same for an account whose user asks for its first permit: fifteen sixteenths.
const HELD_PER_FREE_FOR_NEW_USER: usize = 15;
/// One of this many permits is reserved for tenants who hold nothing.
const CAPACITY_PER_RESERVE: usize = 8;

/// Who has used up its share.
pub(crate) struct Exceeded {
    pub(crate) who: &'static str,
    pub(crate) held: usize,
}

/// Decides whether a tenant gets one more permit, after which `free` would be left.
pub(crate) fn check(held: Held, free: usize, capacity: usize) -> Result<(), Exceeded> {
    let reserve = capacity / CAPACITY_PER_RESERVE;
    // Within the reserve, the share is 0, which only admits tenants who hold nothing.
    let share = if free < reserve {
        0
    } else {
        free.saturating_mul(HELD_PER_FREE)
    };

    match (held.account, held.user) {
        (None, None) => Ok(()),
        (None, Some(user)) => at_most("the user", user, share),
        (Some(account), None) => at_most("the caller's account", account, share),
        // A user's first permit only counts against its account, which may use half of the reserve.
        (Some(account), Some(0)) => {
            let share_for_new_user = if free < reserve / 2 {
                0
            } else {
                free.saturating_mul(HELD_PER_FREE_FOR_NEW_USER)
            };
            at_most("the caller's account", account, share_for_new_user)
        }
        (Some(account), Some(user)) => {
            // This is how many more permits the account can take. Each one adds 1 to what it holds,
            // and lowers its share by `HELD_PER_FREE`, hence the divisor.
            let left_to_account = share.saturating_sub(account) / (HELD_PER_FREE + 1);
            // The user may hold a third of what the account can still take, which is a quarter of
            // what it could take before the user began.
            let user_share = left_to_account / HELD_PER_FREE;
            at_most("the user", user, user_share)
        }
    }
}

fn at_most(who: &'static str, held: usize, share: usize) -> Result<(), Exceeded> {
    if held > share {
        Err(Exceeded { who, held })
    } else {
        Ok(())
    }
}
