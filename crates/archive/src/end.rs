//! The file END, which says how far the log is archived. It is the only file whose contents change.
//!
//! The catalog's leader writes it, but a deposed leader may still be at work for a while. So each write is a compare-and-swap, and a
//! late one cannot take back a moment that was offered for a restore.

use cirrus_proto::internal::v1::ArchiveEnd;
use cirrus_proto::{Failure, Reason};

use crate::Archive;
use crate::store::{Precondition, Swap};

const END: &str = "END";
/// Conflicts only happen while the leader changes, so more than a few in a row have another cause.
const ATTEMPTS_MAX: usize = 4;

/// The contents of the file END before and after [`Archive::update_end`].
#[derive(Debug)]
pub struct EndUpdate {
    /// Empty if the file was missing or damaged.
    pub before: ArchiveEnd,
    /// What was written.
    pub after: ArchiveEnd,
}

impl Archive {
    /// Returns how far the log is archived; `None` before the first entries are.
    pub async fn end(&self) -> Result<Option<ArchiveEnd>, Failure> {
        self.read_if_present(END).await
    }

    /// Like [`Archive::end`], for an archive that has a backup.
    pub async fn required_end(&self) -> Result<ArchiveEnd, Failure> {
        self.read(END).await
    }

    /// Records how far the log is archived. `change` gets the file's contents, which are empty if it is missing or damaged. If another
    /// node has written the file in the meantime, `change` is called again with the new contents.
    pub async fn update_end(&self, mut change: impl FnMut(ArchiveEnd) -> ArchiveEnd) -> Result<EndUpdate, Failure> {
        for _ in 0..ATTEMPTS_MAX {
            let (before, precondition) = self.end_for_update().await?;
            let after = change(before.clone());
            if self.compare_and_swap(END, precondition, after.clone()).await? == Swap::Done {
                return Ok(EndUpdate { before, after });
            }
        }

        let url = self.url();
        let text = format!(
            "{url}/{END}: {ATTEMPTS_MAX} conditional writes in a row were refused. Does the store support them (docs/backups.md)?"
        );
        Err(Failure::new(Reason::ArchiveUnavailable, text))
    }

    async fn end_for_update(&self) -> Result<(ArchiveEnd, Precondition), Failure> {
        let file = match self.fetch(END).await {
            Ok(Some(file)) => file,
            Ok(None) => return Ok((ArchiveEnd::default(), Precondition::Absent)),
            // It is too large to be compared.
            Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                self.delete(&[END.to_owned()]).await?;
                return Ok((ArchiveEnd::default(), Precondition::Absent));
            }
            Err(failure) => return Err(failure),
        };

        let end = match self.decode(END, file.bytes.clone()).await {
            Err(failure) if failure.reason == Reason::ArchiveDamaged => ArchiveEnd::default(),
            other => other?,
        };
        Ok((end, Precondition::Unchanged(file)))
    }
}
