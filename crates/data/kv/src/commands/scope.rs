//! The keys, databases and slots that a request names. They determine its shard.

use bytes::Bytes;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::transact_operation::Operation;
use cirrus_proto::v1::{
    SlotRange, SqlDatabase, TransactOperation, TransactRequest, WriteOperation, write_operation,
};

/// What a request names.
#[derive(Clone, Copy, Debug)]
pub enum Scope<'r> {
    /// A key, and perhaps more. The other keys that a procedure uses are checked while it runs.
    Keys(&'r Bytes, &'r [Bytes]),
    /// The keys and databases of a batch.
    Writes(&'r [WriteOperation]),
    /// The keys of all comparisons and operations.
    Transact(&'r TransactRequest),
    /// A database, which belongs to its user's shard.
    Database(Option<&'r SqlDatabase>),
    /// The slots that the shard must have.
    Slots(Option<SlotRange>),
    /// Nothing: the request concerns the catalog, or whichever shard gets it.
    Shard,
}

impl<'r> Scope<'r> {
    /// Returns the keys, in order.
    #[inline]
    pub fn keys(self) -> impl Iterator<Item = &'r Bytes> {
        let (key, more_keys, writes, transact): (_, &[Bytes], &[WriteOperation], _) = match self {
            Scope::Keys(key, more_keys) => (Some(key), more_keys, &[], None),
            Scope::Writes(writes) => (None, &[], writes, None),
            Scope::Transact(transact) => (None, &[], &[], Some(transact)),
            Scope::Database(_) | Scope::Slots(_) | Scope::Shard => (None, &[], &[], None),
        };
        let transact = transact.into_iter().flat_map(|transact| {
            let operations = transact
                .success
                .iter()
                .chain(&transact.failure)
                .filter_map(transact_key);
            transact
                .compare
                .iter()
                .map(|compare| &compare.key)
                .chain(operations)
        });
        key.into_iter()
            .chain(more_keys)
            .chain(writes.iter().filter_map(write_key))
            .chain(transact)
    }

    /// Returns the databases, in order.
    #[inline]
    pub fn databases(self) -> impl Iterator<Item = &'r SqlDatabase> {
        let (one, writes): (_, &[WriteOperation]) = match self {
            Scope::Database(database) => (database, &[]),
            Scope::Writes(writes) => (None, writes),
            Scope::Keys(..) | Scope::Transact(_) | Scope::Slots(_) | Scope::Shard => (None, &[]),
        };
        one.into_iter()
            .chain(writes.iter().filter_map(write_database))
    }

    /// Returns the slots that a shard must have: those of the keys, and then those of the
    /// databases.
    #[inline]
    pub fn slots(self) -> impl Iterator<Item = SlotRange> + 'r {
        let stated = if let Scope::Slots(slots) = self {
            slots
        } else {
            None
        };
        let of_users = self
            .databases()
            .map(|database| SlotRange::of_user(&database.user));
        self.keys()
            .map(|key| SlotRange::of_key(key))
            .chain(of_users)
            .chain(stated)
    }

    /// Returns the user of the first key or database, for whom the request counts; empty if there
    /// is neither.
    #[inline]
    pub fn user(self) -> &'r [u8] {
        let of_database = || self.databases().next().map(|database| &database.user[..]);
        self.keys()
            .next()
            .map(|key| routing_key(key))
            .or_else(of_database)
            .unwrap_or_default()
    }

    /// Whether there may be more than one key or database.
    #[inline]
    pub fn may_have_several(self) -> bool {
        match self {
            Scope::Keys(_, more_keys) => !more_keys.is_empty(),
            Scope::Writes(_) | Scope::Transact(_) => true,
            Scope::Database(_) | Scope::Slots(_) | Scope::Shard => false,
        }
    }
}

fn write_key(operation: &WriteOperation) -> Option<&Bytes> {
    Some(match operation.operation.as_ref()? {
        write_operation::Operation::Put(put) => &put.key,
        write_operation::Operation::Delete(delete) => &delete.key,
        write_operation::Operation::Increment(increment) => &increment.key,
        write_operation::Operation::Sql(_) => return None,
    })
}

fn write_database(operation: &WriteOperation) -> Option<&SqlDatabase> {
    match operation.operation.as_ref()? {
        write_operation::Operation::Sql(request) => request.database.as_ref(),
        write_operation::Operation::Put(_)
        | write_operation::Operation::Delete(_)
        | write_operation::Operation::Increment(_) => None,
    }
}

fn transact_key(operation: &TransactOperation) -> Option<&Bytes> {
    Some(match operation.operation.as_ref()? {
        Operation::Get(get) => &get.key,
        Operation::Put(put) => &put.key,
        Operation::Delete(delete) => &delete.key,
        Operation::Increment(increment) => &increment.key,
    })
}
