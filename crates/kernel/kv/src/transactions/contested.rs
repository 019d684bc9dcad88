//! What a transaction remembers of the Locks that it has lost, for its next attempts.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Lock, RemoteRead, Table};

use super::footprint::user_of;
use crate::tables::database_keys::database_of_entry;

/// The databases that a transaction has requested in Locks that were refused.
///
/// A transaction that has locked a user cannot wait for that user's database, since the SQL
/// transaction there needs the user to commit. So later attempts ask for these databases together
/// with their users.
#[derive(Default)]
pub struct Contested {
    entry_keys: BTreeSet<Bytes>,
}

impl Contested {
    /// Turns a Lock that has lost a conflict into the first Lock of the transaction's next attempt,
    /// and remembers the databases that it asked for.
    pub fn retry(&mut self, mut lost: Lock) -> Lock {
        // The Lock may read data of users that an earlier round had locked. Those locks have been
        // released, and no value may be read without one, so these users are locked again.
        let mut users: BTreeSet<Bytes> = lost.users.iter().cloned().collect();
        for read in &lost.reads {
            if let Some(user) = user_of(read) {
                users.insert(user);
            }
            if is_of_database_entry(read) {
                self.entry_keys.insert(read.key.clone());
            }
        }

        lost.users = users.into_iter().collect();
        lost
    }

    /// Adds the contested databases of the users that a Lock asks for.
    pub fn add_to(&self, lock: &mut Lock) {
        for key in &self.entry_keys {
            let read = RemoteRead {
                table: Table::Objects.into(),
                key: key.clone(),
                ..RemoteRead::default()
            };
            let locks_its_user = user_of(&read).is_some_and(|user| lock.users.contains(&user));
            if locks_its_user && !lock.reads.contains(&read) {
                lock.reads.push(read);
            }
        }
    }
}

fn is_of_database_entry(read: &RemoteRead) -> bool {
    read.table() == Table::Objects && read.end.is_none() && database_of_entry(&read.key).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::DatabaseId;
    use crate::tables::database_keys::entry_key;

    fn read(table: Table, key: impl Into<Bytes>) -> RemoteRead {
        RemoteRead {
            table: table.into(),
            key: key.into(),
            ..RemoteRead::default()
        }
    }

    #[test]
    fn a_new_attempt_reads_nothing_that_it_has_not_locked() {
        let range = RemoteRead {
            end: Some("{cy|".into()),
            user: "cy".into(),
            ..read(Table::Data, "{cy}")
        };
        let reads = vec![
            read(Table::Data, "{ada}balance"),
            read(Table::Data, "bob"),
            range,
        ];
        let lost = Lock {
            users: vec!["bob".into()],
            reads,
            ..Lock::default()
        };
        assert_eq!(Contested::default().retry(lost).users, ["ada", "bob", "cy"]);
    }

    #[test]
    fn contested_databases_are_asked_for_with_their_user() {
        let database = read(
            Table::Objects,
            entry_key(&DatabaseId::new(0, "ada", "notes")),
        );
        let mut contested = Contested::default();
        contested.retry(Lock {
            reads: vec![database.clone()],
            ..Lock::default()
        });

        for (user, expected) in [("ada", vec![database]), ("bob", vec![])] {
            let mut lock = Lock {
                users: vec![user.into()],
                ..Lock::default()
            };
            contested.add_to(&mut lock);
            assert_eq!(lock.reads, expected);
        }
    }
}
