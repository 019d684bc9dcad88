//! Records in `TABLE_META` how far a shard has been archived, so that any leader can go on, and every replica keeps the log until then.
//!
//! | key | value |
//! | --- | --- |
//! | `archives` | `StoredArchives` |
//! | `archives/` + the archive's id, big-endian | `Base`: the newest copy of the state, which may be incomplete |
//!
//! A shard that is split off inherits its parent's records. Their shard id shows that they are not its own.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::note_archive::Note;
use cirrus_proto::internal::v1::{ArchivedLogProgress, Base, Done, NoteArchive, StoredArchives, Table};
use prost::Message;

use crate::{Transaction, View};

const KEY: &[u8] = b"archives";

fn base_key(archive_id: u64) -> Bytes {
    [KEY, b"/", &archive_id.to_be_bytes()].concat().into()
}

fn decode<M: Message + Default>(stored: Option<Bytes>) -> Result<Option<M>, Failure> {
    stored.map(M::decode).transpose().map_err(|error| Failure::internal(format!("the progress of an archive: {error}")))
}

/// Returns how far the log is in each archive.
pub fn logs(view: &dyn View) -> Result<Vec<ArchivedLogProgress>, Failure> {
    Ok(decode::<StoredArchives>(view.get(Table::Meta, KEY)?)?.unwrap_or_default().logs)
}

/// Returns the newest copy of the state in an archive.
pub fn base(view: &dyn View, archive_id: u64) -> Result<Option<Base>, Failure> {
    decode(view.get(Table::Meta, &base_key(archive_id))?)
}

/// Returns the index after which some archive still needs the log.
pub fn needed_after(view: &dyn View) -> Result<Option<u64>, Failure> {
    Ok(logs(view)?.iter().flat_map(|log| log.end).map(|end| end.index).min())
}

pub(crate) fn note(command: &NoteArchive, tx: &mut Transaction<'_>) -> Result<Done, Failure> {
    let archive_id = command.archive_id;
    let mut stored: StoredArchives = decode(tx.read(Table::Meta, KEY)?)?.unwrap_or_default();
    let position = stored.logs.iter().position(|log| log.archive_id == archive_id);
    match &command.note {
        // A late note must not leave a record of an archive that the shard has forgotten.
        Some(Note::Base(base)) => {
            tx.write_unlimited(Table::Meta, base_key(archive_id), position.map(|_| base.encode_to_vec().into()));
            return Ok(Done {});
        }
        Some(Note::Log(log)) => stored.logs.push(*log),
        None => tx.write_unlimited(Table::Meta, base_key(archive_id), None),
    }
    if let Some(earlier) = position {
        stored.logs.remove(earlier);
    }
    tx.write_unlimited(Table::Meta, Bytes::from_static(KEY), Some(stored.encode_to_vec().into()));
    Ok(Done {})
}
