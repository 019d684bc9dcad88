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
        // All kinds of scopes must return the same type of iterator. It chains all sources of keys,
        // and those that this scope lacks stay empty.
        let mut first_key = None;
        let mut more_keys: &[Bytes] = &[];
        let mut writes: &[WriteOperation] = &[];
        let mut transact = None;
        match self {
            Scope::Keys(first, more) => {
                first_key = Some(first);
                more_keys = more;
            }
            Scope::Writes(operations) => writes = operations,
            Scope::Transact(request) => transact = Some(request),
            Scope::Database(_) | Scope::Slots(_) | Scope::Shard => {}
        }

        first_key
            .into_iter()
            .chain(more_keys)
            .chain(writes.iter().filter_map(write_key))
            .chain(transact.into_iter().flat_map(transact_keys))
    }

    /// Returns the databases, in order.
    #[inline]
    pub fn databases(self) -> impl Iterator<Item = &'r SqlDatabase> {
        // As in `keys`, the source that this scope lacks stays empty.
        let mut only_database = None;
        let mut writes: &[WriteOperation] = &[];
        match self {
            Scope::Database(database) => only_database = database,
            Scope::Writes(operations) => writes = operations,
            Scope::Keys(..) | Scope::Transact(_) | Scope::Slots(_) | Scope::Shard => {}
        }

        only_database
            .into_iter()
            .chain(writes.iter().filter_map(write_database))
    }

    /// Returns the slots that a shard must have: those of the keys, and then those of the
    /// databases.
    #[inline]
    pub fn slots(self) -> impl Iterator<Item = SlotRange> + 'r {
        let of_keys = self.keys().map(|key| SlotRange::of_key(key));
        let of_databases = self
            .databases()
            .map(|database| SlotRange::of_user(&database.user));
        let stated = match self {
            Scope::Slots(slots) => slots,
            _ => None,
        };
        of_keys.chain(of_databases).chain(stated)
    }

    /// Returns the user of the first key or database, for whom the request counts; empty if there
    /// is neither.
    #[inline]
    pub fn user(self) -> &'r [u8] {
        if let Some(key) = self.keys().next() {
            return routing_key(key);
        }
        match self.databases().next() {
            Some(database) => &database.user[..],
            None => &[],
        }
    }
}

fn write_key(operation: &WriteOperation) -> Option<&Bytes> {
    Some(match operation.operation.as_ref()? {
        write_operation::Operation::Put(put) => &put.key,
        write_operation::Operation::Delete(delete) => &delete.key,
        write_operation::Operation::Increment(increment) => &increment.key,
        write_operation::Operation::Expire(expire) => &expire.key,
        write_operation::Operation::Sql(_) => return None,
    })
}

fn write_database(operation: &WriteOperation) -> Option<&SqlDatabase> {
    match operation.operation.as_ref()? {
        write_operation::Operation::Sql(request) => request.database.as_ref(),
        write_operation::Operation::Put(_)
        | write_operation::Operation::Delete(_)
        | write_operation::Operation::Expire(_)
        | write_operation::Operation::Increment(_) => None,
    }
}

/// Returns the keys of a transaction's comparisons, and then those of both lists of operations.
fn transact_keys(request: &TransactRequest) -> impl Iterator<Item = &Bytes> {
    let compared_keys = request.compare.iter().map(|compare| &compare.key);
    let operations = request.success.iter().chain(&request.failure);
    compared_keys.chain(operations.filter_map(transact_key))
}

fn transact_key(operation: &TransactOperation) -> Option<&Bytes> {
    Some(match operation.operation.as_ref()? {
        Operation::Get(get) => &get.key,
        Operation::Put(put) => &put.key,
        Operation::Delete(delete) => &delete.key,
        Operation::Expire(expire) => &expire.key,
        Operation::Increment(increment) => &increment.key,
    })
}
