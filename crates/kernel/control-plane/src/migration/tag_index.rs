//! Builds the tag index of shards that have keys from before feature level 4.
//!
//! The leader reads its keys beside the executor, and proposes only those that need an entry. A new
//! leader begins again: a stored position would be a key, whose name could outlive an erasure.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::KeyRange;
use cirrus_kv::revisions::head_for_leader;
use cirrus_kv::tables::tag_keys;
use cirrus_kv::users::tag_index;
use cirrus_platform::tasks::{Cadence, Next, Task, log_failure, throttle};
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{BackfillTagIndex, Command, ReadState, Table};
use cirrus_replication::{Replication, Shard};
use cirrus_routing::{REQUEST_TIMEOUT, read_page};
use tokio::time::Instant;

/// Maximum number of keys in one command, so that it never blocks a shard for long.
const COMMAND_KEYS: usize = 250;
/// The longest pause between two pages.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The task that backfills the shards that this node leads, one at a time.
pub(crate) struct TagIndexBackfill {
    replication: Arc<Replication>,
}

impl TagIndexBackfill {
    /// Creates the task. It does nothing until it is started.
    pub(crate) fn new(replication: &Arc<Replication>) -> Self {
        TagIndexBackfill {
            replication: replication.clone(),
        }
    }
}

impl Task for TagIndexBackfill {
    const NAME: &str = "building the tag index";
    const CADENCE: Cadence = Cadence::every_ms(2000);

    async fn run(&mut self) -> Result<Next, Failure> {
        let mut shards = self.replication.led_data_shards();
        // A shard whose state is unreadable is kept, so that its backfill reports the failure.
        let checking = threads::spawn_blocking(move || {
            shards.retain(|_, shard| !is_indexed(shard).unwrap_or(false));
            shards
        });
        let due_shards = checking.await?;

        for (shard_id, shard) in due_shards {
            match backfill(&shard).await {
                Ok(()) => tracing::info!(shard = shard_id, "the tag index is complete"),
                Err(failure) => log_failure(shard_id, Self::NAME, &failure),
            }
        }
        Ok(Next::Period)
    }
}

fn is_indexed(shard: &Shard) -> Result<bool, Failure> {
    let view = shard.view();
    Ok(tag_index::is_complete(&view, &head_for_leader(&view)?)?)
}

async fn backfill(shard: &Arc<Shard>) -> Result<(), Failure> {
    // From here on, writes maintain the index. So the pages need not show one moment.
    propose(shard, BackfillTagIndex::default()).await?;

    index_range(shard, Table::Data, KeyRange::default()).await?;
    index_range(shard, Table::Objects, tag_keys::indexed_databases()).await?;

    let last = BackfillTagIndex {
        is_last: true,
        ..BackfillTagIndex::default()
    };
    propose(shard, last).await
}

async fn index_range(shard: &Arc<Shard>, table: Table, range: KeyRange) -> Result<(), Failure> {
    let mut next_key = Some(range.start.clone());
    while let Some(start) = next_key
        && range.end().is_none_or(|end| &start[..] < end)
    {
        let began = Instant::now();
        next_key = index_page(shard, table, start).await?;
        throttle(began, PAUSE_MAX).await;
    }
    Ok(())
}

/// Indexes one page of keys, and returns where the next page begins.
async fn index_page(
    shard: &Arc<Shard>,
    table: Table,
    start: Bytes,
) -> Result<Option<Bytes>, Failure> {
    shard.read_barrier(Instant::now() + REQUEST_TIMEOUT).await?;
    let request = ReadState {
        table: table.into(),
        start,
        ..ReadState::default()
    };
    let (mut page, _) = read_page(shard.clone(), request).await?;
    page.pairs
        .retain(|pair| tag_keys::index_key_in(table, &pair.key).is_some());

    for pairs in page.pairs.chunks(COMMAND_KEYS) {
        let step = BackfillTagIndex {
            keys: pairs.iter().map(|pair| pair.key.clone()).collect(),
            is_last: false,
            table: table.into(),
        };
        propose(shard, step).await?;
    }
    Ok(page.next_key)
}

async fn propose(shard: &Shard, step: BackfillTagIndex) -> Result<(), Failure> {
    let command = Command::own(Kind::BackfillTagIndex(step));
    shard
        .execute(command, Instant::now() + REQUEST_TIMEOUT)
        .await?;
    Ok(())
}
