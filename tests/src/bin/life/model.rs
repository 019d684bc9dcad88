//! Remembers what the acknowledged writes have stored, and compares the whole cluster with that.

use anyhow::{Context as _, Result, anyhow};
use cirrus_client::{Client, Entry};
use parking_lot::Mutex;

use crate::account::Record;
use crate::progress::Progress;
use crate::violations::Violations;

const KEYS_BETWEEN_REPORTS: u64 = 10_000;

/// A summary of an account's records, which does not depend on their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest {
    keys: u64,
    checksum_sum: u64,
}

impl Digest {
    pub(crate) fn of(handle_record: &Record, tagged_records: &[Record]) -> Digest {
        let mut digest = Digest::default();
        digest.add(handle_record);
        for record in tagged_records {
            digest.add(record);
        }
        digest
    }

    fn add(&mut self, record: &Record) {
        self.keys += 1;
        self.checksum_sum += u64::from(record.checksum());
    }
}

/// What the cluster must have of an account.
#[derive(Clone, Copy)]
pub(crate) enum Expected {
    Nothing,
    Records(Digest),
    /// A write has failed, which counts as a violation, and may have taken effect or not.
    Unknown,
}

/// What a scan of all keys has found.
pub(crate) struct Contents {
    /// By the accounts' numbers.
    digests: Vec<Digest>,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
}

impl Contents {
    pub(crate) fn accounts(&self) -> usize {
        self.digests.iter().filter(|digest| digest.keys > 0).count()
    }

    fn add(&mut self, entry: &Entry) -> Result<()> {
        let record = Record {
            key: str::from_utf8(&entry.key)?.to_owned(),
            value: str::from_utf8(&entry.value)?.to_owned(),
        };
        let number = record.account_number()?;
        let digest = self
            .digests
            .get_mut(number as usize)
            .context("its account was never created")?;

        digest.add(&record);
        self.keys += 1;
        self.bytes += record.bytes();
        Ok(())
    }
}

pub(crate) struct Model {
    /// By the accounts' numbers. The imported accounts come first.
    accounts: Mutex<Vec<Expected>>,
}

impl Model {
    pub(crate) fn new(imported_accounts: u32) -> Model {
        Model {
            accounts: Mutex::new(vec![Expected::Nothing; imported_accounts as usize]),
        }
    }

    /// Returns the number for a further account.
    pub(crate) fn next_number(&self) -> u32 {
        let mut accounts = self.accounts.lock();
        let number = accounts.len() as u32;
        accounts.push(Expected::Nothing);
        number
    }

    pub(crate) fn set(&self, number: u32, expected: Expected) {
        self.accounts.lock()[number as usize] = expected;
    }

    /// Reads all keys. Nothing may write meanwhile.
    pub(crate) async fn scan(
        &self,
        client: &Client,
        progress: &Progress,
        violations: &Violations,
    ) -> Result<Contents> {
        let accounts = self.accounts.lock().len();
        let mut contents = Contents {
            digests: vec![Digest::default(); accounts],
            keys: 0,
            bytes: 0,
        };

        let mut scan = client.scan_prefix("");
        loop {
            match scan.next().await {
                Ok(Some(entry)) => contents
                    .add(&entry)
                    .with_context(|| format!("nobody has written {entry:?}"))?,
                Ok(None) => return Ok(contents),
                // The next call continues after the last key.
                Err(error) => violations.record(&anyhow!(error).context("scanning"))?,
            }
            if contents.keys.is_multiple_of(KEYS_BETWEEN_REPORTS) {
                progress.set(format!("read {} MB", contents.bytes / 1_000_000));
            }
        }
    }

    /// Returns a description of each account that has lost, changed or surplus records.
    pub(crate) fn differences(&self, contents: &Contents) -> Vec<String> {
        let mut differences = Vec::new();
        for (number, expected) in self.accounts.lock().iter().enumerate() {
            let expected = match *expected {
                Expected::Nothing => Digest::default(),
                Expected::Records(digest) => digest,
                Expected::Unknown => continue,
            };
            let found = contents.digests[number];
            if found != expected {
                differences.push(format!(
                    "@user{number} has {found:?} instead of {expected:?}"
                ));
            }
        }
        differences
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::population::{Population, Size};

    /// Returns the number of differences after the records of an imported account were damaged.
    fn differences_after(damage: fn(&mut Vec<Record>)) -> usize {
        let account = Population::new(Size::FULL).imported_account(0);
        let handle_record = account.handle_record();
        let mut records = account.tagged_records();
        let model = Model::new(1);
        model.set(0, Expected::Records(Digest::of(&handle_record, &records)));

        damage(&mut records);
        let contents = Contents {
            digests: vec![Digest::of(&handle_record, &records)],
            keys: 0,
            bytes: 0,
        };
        model.differences(&contents).len()
    }

    #[test]
    #[ignore = "long: only the check of a cluster's life depends on it"]
    fn lost_and_changed_records_differ_from_the_model() {
        assert_eq!(differences_after(|records| records.reverse()), 0);
        assert_eq!(differences_after(|records| records.truncate(10)), 1);
        assert_eq!(differences_after(|records| records[10].value.push('!')), 1);
    }
}
