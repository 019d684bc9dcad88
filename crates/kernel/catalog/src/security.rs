//! The catalog's records about rights, secrets and keys. Each is replaced as a whole, by a node
//! that has read the previous version.

use bytes::Bytes;
use cirrus_auth::{Policy, changes, sha256};
use cirrus_kv::{Transaction, View};
use cirrus_proto::internal::v1::{self as pb, ReplaceRecord, SecurityRecord, Table, reply};
use cirrus_proto::{Failure, Reason};

use super::reads::{Reads, write_message};
use super::releases::owners;

/// The type of a record.
pub trait Record: prost::Message + Default + Clone + PartialEq {
    /// Its name in commands.
    const NAME: SecurityRecord;
}

impl Record for pb::StoredAccess {
    const NAME: SecurityRecord = SecurityRecord::Access;
}

impl Record for pb::StoredSecrets {
    const NAME: SecurityRecord = SecurityRecord::Secrets;
}

impl Record for pb::StoredEncryption {
    const NAME: SecurityRecord = SecurityRecord::Encryption;
}

/// Returns a record, and the bytes from which it was decoded. A missing record is empty.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn record<R: Record>(view: &dyn View) -> Result<(R, Bytes), Failure> {
    let stored = view.get(Table::Catalog, R::NAME.key())?.unwrap_or_default();
    let record = super::reads::decode("security record", stored.clone())?;
    Ok((record, stored))
}

/// Returns the roles, accounts and quotas. Fails like [`record`].
pub fn access(reads: &dyn Reads) -> Result<pb::StoredAccess, Failure> {
    let stored = reads.get(SecurityRecord::Access.key())?;
    super::reads::decode("security record", stored.unwrap_or_default())
}

/// Stores the record with a release's changes, if it has any. Fails like [`changes::check_result`].
pub(crate) fn write_access(
    after: &pb::StoredAccess,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let before = access(transaction)?;
    if before.version == after.version {
        return Ok(());
    }
    changes::check_result(&Policy::new(before)?, after)?;

    write_message(SecurityRecord::Access.key(), after, transaction)
}

/// Replaces one of the records for rights, secrets or encryption. Fails with CONDITION_FAILED if it
/// has changed since the command's sender read it.
pub(crate) fn replace_record(
    command: &ReplaceRecord,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    if command.record() == SecurityRecord::Unspecified {
        return Err(Failure::invalid_field(
            "record",
            "is an unknown type of security record; check that all nodes run the same Cirrus \
             version, and otherwise report this as a bug",
        ));
    }

    let key = Bytes::from_static(command.record().key());
    let stored = transaction.read(Table::Catalog, &key)?.unwrap_or_default();
    if sha256(&stored) != command.expected_sha256[..] {
        return Err(Failure::new(
            Reason::ConditionFailed,
            "the security configuration changed concurrently; retry the command",
        ));
    }

    transaction.write(Table::Catalog, key, command.value.clone())?;
    if command.record() == SecurityRecord::Access {
        owners::disown_deleted_rights(transaction)?;
    }
    Ok(reply::Kind::Done(pb::Done {}))
}
