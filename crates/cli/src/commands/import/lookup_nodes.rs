//! Leaves out the keys that LightCloud has deleted.
//!
//! LightCloud records each key in a lookup node before it first writes the key. A deletion removes
//! that record, but deletes the value only from the storage node to which the key hashes now. So a
//! storage node may hold values of deleted keys, and only the lookup nodes can tell.

use std::collections::HashSet;
use std::path::Path;

use cirrus_proto::counted;

use super::keys::Pair;
use super::lightcloud;
use super::source::{Entry, Progress, Source};
use crate::arguments::LightCloudOptions;
use crate::output;

/// The pairs of a storage node, without those whose keys no lookup node lists.
pub(super) struct LiveKeys<S> {
    source: S,
    listed_keys: HashSet<Box<[u8]>>,
    deleted_count: u64,
    /// Whether lists and counters are converted to the format of the shipped library.
    converts: bool,
}

impl<S: Source<Content = Pair>> LiveKeys<S> {
    /// Reads all keys of the lookup nodes' files, which `open` opens, into memory.
    ///
    /// # Errors
    /// If any record of these files cannot be read, since its key would count as deleted.
    pub(super) fn new(
        source: S,
        options: &LightCloudOptions,
        open: impl Fn(&Path) -> Result<S, String>,
    ) -> Result<Self, String> {
        let mut listed_keys = HashSet::new();
        for path in &options.lookup {
            let mut lookup_node = open(path)?;
            while let Some(Entry { number, content }) = lookup_node.next()? {
                let unit = S::UNIT;
                let unreadable = |problem| output::at(path, format!("{unit} {number}: {problem}"));
                let pair = content.map_err(unreadable)?;
                listed_keys.insert(Box::from(&pair.key[..]));
            }
        }
        Ok(LiveKeys {
            source,
            listed_keys,
            deleted_count: 0,
            converts: options.lightcloud,
        })
    }

    fn is_deleted(&self, entry: &Entry<Pair>) -> bool {
        let content = entry.content.as_ref();
        content.is_ok_and(|pair| !self.listed_keys.contains(&pair.key[..]))
    }
}

impl<S: Source<Content = Pair>> Source for LiveKeys<S> {
    type Content = Pair;

    const UNIT: &'static str = S::UNIT;

    fn next(&mut self) -> Result<Option<Entry<Pair>>, String> {
        while let Some(mut entry) = self.source.next()? {
            if !self.is_deleted(&entry) {
                if self.converts {
                    entry.content = entry.content.and_then(lightcloud::converted);
                }
                return Ok(Some(entry));
            }
            self.deleted_count += 1;
        }

        if self.deleted_count > 0 {
            output::explain(format!(
                "left out {} that LightCloud has deleted, since no file in --lookup lists them",
                counted(self.deleted_count, "key")
            ));
        }
        Ok(None)
    }

    fn progress(&self) -> Progress {
        self.source.progress()
    }
}
