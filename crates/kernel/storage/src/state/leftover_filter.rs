//! The filter with which RocksDB's compactions drop [`Leftovers`].

use std::ffi::CStr;
use std::sync::Arc;

use cirrus_proto::internal::v1::Table;
use parking_lot::Mutex;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{CompactionDecision, Options};

use super::leftovers::Leftovers;
use super::tables::{TABLES, table_name};

const NAME: &CStr = c"leftovers";

/// Says what the compactions of one store drop. At first, that is nothing.
#[derive(Clone, Default)]
pub(super) struct FilterSwitch(Arc<Mutex<Option<Leftovers>>>);

impl FilterSwitch {
    /// Affects the compactions that begin from now on.
    pub(super) fn set(&self, leftovers: Option<Leftovers>) {
        *self.0.lock() = leftovers;
    }

    /// Adds the filter to the options of a column family, if effects can change that.
    pub(super) fn attach(&self, family_name: &str, options: &mut Options) {
        let has_name = |table: &Table| table_name(*table) == Ok(family_name);
        if let Some(table) = TABLES.into_iter().find(has_name) {
            let switch = self.clone();
            options.set_compaction_filter_factory(Factory { table, switch });
            // With any filter, RocksDB's default is to rewrite each file after 30 days.
            options.set_periodic_compaction_seconds(0);
        }
    }
}

struct Factory {
    table: Table,
    switch: FilterSwitch,
}

impl CompactionFilterFactory for Factory {
    type Filter = Filter;

    fn create(&mut self, _: CompactionFilterContext) -> Filter {
        Filter {
            table: self.table,
            leftovers: *self.switch.0.lock(),
        }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

/// The filter of one compaction.
struct Filter {
    table: Table,
    leftovers: Option<Leftovers>,
}

impl CompactionFilter for Filter {
    fn filter(&mut self, _level: u32, key: &[u8], _value: &[u8]) -> CompactionDecision {
        match &self.leftovers {
            Some(leftovers) if leftovers.contain(self.table, key) => CompactionDecision::Remove,
            _ => CompactionDecision::Keep,
        }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}
