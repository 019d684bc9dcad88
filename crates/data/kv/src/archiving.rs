//! Records in `TABLE_META` how far a shard has been archived, so that any leader can go on, and
//! every replica keeps the log until then.
//!
//! | key | value |
//! | --- | --- |
//! | `archives` | `StoredArchives` |
//! | `archives/` + the archive's id, big-endian | `Base`: the newest copy of the state, which may be incomplete |
//! | `erased` | the time of the last erasure that concerned the shard, big-endian |
//!
//! A shard that is split off inherits its parent's records. Their shard id shows that they are not
//! its own.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::note_archive::Note;
use cirrus_proto::internal::v1::{
    ArchivedLogProgress, Base, Done, NoteArchive, StoredArchives, Table,
};
use prost::Message;

use crate::{Transaction, View};

const KEY: &[u8] = b"archives";
const ERASED_KEY: &[u8] = b"erased";

fn base_key(archive_id: u64) -> Bytes {
    [KEY, b"/", &archive_id.to_be_bytes()].concat().into()
}

fn decode<M: Message + Default>(stored: Option<Bytes>) -> Result<Option<M>, Failure> {
    stored
        .map(M::decode)
        .transpose()
        .map_err(|error| Failure::internal(format!("the progress of an archive: {error}")))
}

/// Returns how far the log is in each archive.
pub fn logs(view: &dyn View) -> Result<Vec<ArchivedLogProgress>, Failure> {
    Ok(decode::<StoredArchives>(view.get(Table::Meta, KEY)?)?
        .unwrap_or_default()
        .logs)
}

/// Returns the newest copy of the state in an archive.
pub fn base(view: &dyn View, archive_id: u64) -> Result<Option<Base>, Failure> {
    let Some(base) = decode::<Base>(view.get(Table::Meta, &base_key(archive_id))?)? else {
        return Ok(None);
    };
    Ok(Some(after_erasure(
        base,
        view.get(Table::Meta, ERASED_KEY)?,
    )))
}

/// If a copy began before an erasure, marks it, and forgets the keys at which its chunks begin and
/// end, since they may be the user's.
fn after_erasure(mut base: Base, erased_at: Option<Bytes>) -> Base {
    let began_at = base.start.unwrap_or_default().clock_ms.to_be_bytes();
    base.precedes_erasure = erased_at.is_some_and(|erased_at| began_at[..] <= erased_at[..]);
    if base.precedes_erasure {
        for chunk in &mut base.chunks {
            chunk.first_key = Bytes::new();
            chunk.last_key = vec![u8::MAX; chunk.last_key.len()].into();
        }
    }
    base
}

fn store_base(archive_id: u64, base: Base, tx: &mut Transaction<'_>) -> Result<(), Failure> {
    let base = after_erasure(base, tx.read(Table::Meta, ERASED_KEY)?);
    tx.write_unlimited(
        Table::Meta,
        base_key(archive_id),
        Some(base.encode_to_vec().into()),
    );
    Ok(())
}

/// Records that the copies which have begun until now may have the names of an erased user.
pub fn note_erasure(tx: &mut Transaction<'_>) -> Result<(), Failure> {
    let now = Bytes::copy_from_slice(&tx.now_ms().to_be_bytes());
    tx.write_unlimited(Table::Meta, Bytes::from_static(ERASED_KEY), Some(now));
    for log in decode::<StoredArchives>(tx.read(Table::Meta, KEY)?)?
        .unwrap_or_default()
        .logs
    {
        if let Some(base) = decode(tx.read(Table::Meta, &base_key(log.archive_id))?)? {
            store_base(log.archive_id, base, tx)?;
        }
    }
    Ok(())
}

/// Returns the index after which some archive still needs the log.
pub fn needed_after(view: &dyn View) -> Result<Option<u64>, Failure> {
    Ok(logs(view)?
        .iter()
        .flat_map(|log| log.end)
        .map(|end| end.index)
        .min())
}

pub(crate) fn note(command: &NoteArchive, tx: &mut Transaction<'_>) -> Result<Done, Failure> {
    let archive_id = command.archive_id;
    let mut stored: StoredArchives = decode(tx.read(Table::Meta, KEY)?)?.unwrap_or_default();
    let position = stored
        .logs
        .iter()
        .position(|log| log.archive_id == archive_id);
    match &command.note {
        // A late note must not leave a record of an archive that the shard has forgotten.
        Some(Note::Base(_)) if position.is_none() => return Ok(Done {}),
        Some(Note::Base(base)) => {
            return store_base(archive_id, base.clone(), tx).map(|()| Done {});
        }
        Some(Note::Log(log)) => stored.logs.push(*log),
        None => tx.write_unlimited(Table::Meta, base_key(archive_id), None),
    }
    if let Some(earlier) = position {
        stored.logs.remove(earlier);
    }
    tx.write_unlimited(
        Table::Meta,
        Bytes::from_static(KEY),
        Some(stored.encode_to_vec().into()),
    );
    Ok(Done {})
}
