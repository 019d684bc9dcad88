//! Names a restore of users, so that its changes can be found again.
//!
//! An id begins with the number of the newest backup, and ends with random bits. All changes of the
//! restore come after that backup in the logs, which no time could promise. Its last bit says
//! whether the restore takes partners along.

use super::partners::Treatment;
use crate::token::new_token;

const RANDOM_BITS: u32 = 40;
const WITH_PARTNERS: u64 = 1;

/// Returns an id above 0. Without a backup, the number is 0.
pub(super) fn new_restore_id(backup_number: u64, treatment: Treatment) -> u64 {
    let random_bits = (new_token() % (1 << RANDOM_BITS)).max(WITH_PARTNERS + 1);
    let id = (backup_number << RANDOM_BITS) | random_bits;
    match treatment {
        Treatment::Restored => id | WITH_PARTNERS,
        Treatment::Named => id & !WITH_PARTNERS,
    }
}

/// Whether a restore was meant to split no transaction.
pub(super) fn has_partners(restore_id: u64) -> bool {
    restore_id & WITH_PARTNERS != 0
}

/// Returns the number of the backup after which a restore has begun.
pub(super) fn backup_number_of(restore_id: u64) -> u64 {
    restore_id >> RANDOM_BITS
}
