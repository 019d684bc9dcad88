//! Asks replicas about their logs and states, and answers such requests.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::effect;
use cirrus_kv::tables::user_of_entry;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::history_request::Kind;
use cirrus_proto::internal::v1::{
    Blank, HistoryAnswer, HistoryRequest, LogCursor, LogSegment, ReadState, SecurityRecord,
    StatePage, Table, execute_request, execute_response,
};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason, SHARDS_MAX};
use cirrus_replication::{LogTail, Recipient, Replication, Shard};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::peers::PeerClient;
use crate::router::Router;
use crate::view::ClusterView;

/// Time limit for one request to a replica.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a replica waits for new entries before it answers that there are none.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// A page ends once this many bytes were looked at. Each pair counts as a little more than its
/// size.
const PAGE_BYTES: usize = 4 << 20;
const PAIR_BYTES: usize = 64;
const READS_MAX: usize = 8;
const MAP_POLL: Duration = Duration::from_millis(20);

/// Reads the shards' logs and states from whichever replica can answer. The history and erasures
/// are built on it.
pub struct ReplicaReader {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    replication: Arc<Replication>,
    peers: Arc<PeerClient>,
    /// Taken while a replica's log or state is read for a request, which needs some megabytes.
    reads: Arc<Semaphore>,
}

impl ReplicaReader {
    /// Creates a reader that uses local replicas and those of other nodes.
    pub fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        replication: &Arc<Replication>,
        peers: &Arc<PeerClient>,
    ) -> Arc<Self> {
        Arc::new(ReplicaReader {
            cluster: cluster.clone(),
            router: router.clone(),
            replication: replication.clone(),
            peers: peers.clone(),
            reads: Arc::new(Semaphore::new(READS_MAX)),
        })
    }

    /// Answers another node's request about this node's replicas.
    ///
    /// # Errors
    /// NO_LEADER or NOT_LEADER if another replica must answer; HISTORY_PURGED.
    pub async fn answer_history(
        &self,
        shard_id: u32,
        request: HistoryRequest,
        deadline: Instant,
    ) -> Result<HistoryAnswer, Failure> {
        self.cluster.check_has_history()?;
        let replica = || {
            self.replication
                .shard(shard_id)
                .ok_or_else(|| self.router.elsewhere(shard_id))
        };
        let mut answer = HistoryAnswer::default();
        match request
            .kind
            .ok_or_else(|| Failure::invalid_field("kind", "one must be set"))?
        {
            Kind::ReadLog(cursor) => {
                check_cursor(&cursor)?;
                let shard = replica()?;
                let segment = self
                    .with_permit(async move { shard.read_log(cursor).await })
                    .await?;
                if segment.last_index == cursor.index {
                    self.check_follows_leader(&*replica()?)?;
                }
                answer.segment = Some(segment);
            }
            Kind::AwaitLog(index) => {
                answer.position = Some(self.await_entry(&*replica()?, index, deadline).await?)
            }
            Kind::LogEnd(_) => {
                let shard = replica()?;
                answer.position = Some(self.own_log_end(&shard, deadline).await?);
                answer.last_log_index = shard.survivor().last_log_id.map(|last| last.index);
            }
            Kind::LogStart(_) => {
                let shard = replica()?;
                self.check_follows_leader(&shard)?;
                answer.position = Some(self.cluster.with_slots(shard.first_position().await?));
            }
            Kind::ReadState(request) => {
                let shard = replica()?;
                shard.read_barrier(deadline).await?;
                answer.page = Some(self.with_permit(read_page(shard.clone(), request)).await?.0);
                answer.position = Some(self.cluster.with_slots(shard.position()));
            }
        }
        Ok(answer)
    }

    /// Limits the number of concurrent reads. Each runs in a task of its own: a watcher's future is
    /// not polled while its client does not read, and would keep its permit.
    async fn with_permit<T: Send + 'static>(
        &self,
        reading: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<T, Failure> {
        let permits = self.reads.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let _permit = permits.acquire().await;
            reading.await
        });
        task.join_next()
            .await
            .ok_or_else(|| Failure::internal("a read has vanished"))?
            .map_err(Failure::internal)?
    }

    /// A replica that is cut off, or is still being filled, must not make a reader believe that
    /// nothing changes.
    fn check_follows_leader(&self, shard: &Shard) -> Result<(), Failure> {
        let follows = shard.leader().borrow().leader.is_some() && shard.is_established();
        if follows {
            Ok(())
        } else {
            Err(self.router.elsewhere(shard.id()))
        }
    }

    async fn await_entry(
        &self,
        shard: &Shard,
        after_index: u64,
        deadline: Instant,
    ) -> Result<LogCursor, Failure> {
        if shard.position().index <= after_index {
            self.check_follows_leader(shard)?;
            let until = deadline.min(Instant::now() + AWAIT_TIMEOUT);
            // The wait only fails early if the group has stopped.
            if shard
                .wait_applied(after_index.saturating_add(1), until)
                .await
                .is_err()
                && Instant::now() + MAP_POLL < until
            {
                return Err(self.router.elsewhere(shard.id()));
            }
        }
        Ok(shard.position())
    }

    /// Returns a position after all changes that a shard has acknowledged. This node must lead it.
    pub async fn own_log_end(
        &self,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<LogCursor, Failure> {
        shard.read_barrier(deadline).await?;
        Ok(self.cluster.with_slots(shard.position()))
    }

    /// Asks a node, which may be this one.
    async fn ask_node(
        &self,
        node: &Recipient,
        shard_id: u32,
        kind: Kind,
        deadline: Instant,
    ) -> Result<HistoryAnswer, Failure> {
        let request = HistoryRequest { kind: Some(kind) };
        if node.node_id == self.cluster.node_id() {
            return Box::pin(self.answer_history(shard_id, request, deadline)).await;
        }
        match self
            .peers
            .ask(
                node,
                shard_id,
                execute_request::Kind::History(request),
                deadline,
            )
            .await?
        {
            Some(execute_response::Kind::History(answer)) => Ok(answer),
            _ => Err(Failure::internal(format!(
                "{node} answered with something else"
            ))),
        }
    }

    /// Asks a shard's leader, and waits for one during an election.
    pub async fn ask_leader(&self, shard_id: u32, kind: Kind) -> Result<HistoryAnswer, Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let ask = |leader: Recipient| {
            let kind = kind.clone();
            async move { self.ask_node(&leader, shard_id, kind, deadline).await }
        };
        self.router.with_leader(shard_id, deadline, ask).await
    }

    /// Reads one page of a shard's state from its leader.
    pub async fn read_state(
        &self,
        shard_id: u32,
        request: ReadState,
    ) -> Result<StatePage, Failure> {
        Ok(self
            .ask_leader(shard_id, Kind::ReadState(request))
            .await?
            .page
            .unwrap_or_default())
    }

    /// Asks this node's replica, the leader and the other voters in turn, until one can answer.
    pub async fn ask_replicas(&self, shard_id: u32, kind: Kind) -> Result<HistoryAnswer, Failure> {
        let ask = |node: Recipient| {
            let kind = kind.clone();
            async move {
                self.ask_node(&node, shard_id, kind, Instant::now() + REQUEST_TIMEOUT / 2)
                    .await
            }
        };
        let mut failure = match ask(self.replication.node().into()).await {
            Ok(answer) => return Ok(answer),
            Err(failure) => failure,
        };
        let leader = self.router.leader_of(shard_id).leader;
        let voters = self
            .cluster
            .layout()
            .shards
            .get(&shard_id)
            .map(|shard| shard.voters.clone())
            .unwrap_or_default();
        let mut asked = HashSet::from([self.cluster.node_id()]);
        for node_id in leader
            .iter()
            .map(|node| node.node_id)
            .chain(voters)
            .collect::<Vec<_>>()
        {
            let is_next = asked.insert(node_id) && self.replication.can_call(node_id);
            let known = || {
                leader
                    .clone()
                    .filter(|node| node.node_id == node_id)
                    .or_else(|| self.cluster.members().remove(&node_id))
            };
            let Some(node) = is_next.then(known).flatten() else {
                continue;
            };
            match ask(self.cluster.recipient(&node)).await {
                Ok(answer) => return Ok(answer),
                Err(next) if failure.reason != Reason::HistoryPurged => failure = next,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    /// Returns the next entries after a cursor from some replica.
    pub async fn read_replicas(&self, cursor: &LogCursor) -> Result<LogSegment, Failure> {
        Ok(self
            .ask_replicas(cursor.shard_id, Kind::ReadLog(*cursor))
            .await?
            .segment
            .unwrap_or_default())
    }

    /// Waits for a moment until a replica has applied an entry, which is a cursor's last one or the
    /// next. Returns that replica's position.
    pub async fn await_log(&self, cursor: &LogCursor, index: u64) -> Result<LogCursor, Failure> {
        let answer = self
            .ask_replicas(cursor.shard_id, Kind::AwaitLog(index.saturating_sub(1)))
            .await?;
        let applied = LogCursor {
            shard_id: cursor.shard_id,
            ..answer.position.unwrap_or_default()
        };
        if applied.index < cursor.index {
            self.log_end_after(cursor).await?;
        }
        Ok(applied)
    }

    /// Returns the entries that this node's replica applies from now on, if it has one that follows
    /// its leader.
    pub fn tail_log(&self, shard_id: u32) -> Option<LogTail> {
        let shard = self
            .replication
            .shard(shard_id)
            .filter(|shard| self.check_follows_leader(shard).is_ok())?;
        Some(shard.tail_log())
    }

    /// Returns the index of [`Self::log_end`]. Refuses a cursor beyond the shard's log, whose
    /// reader would miss the entries in between.
    pub async fn log_end_after(&self, cursor: &LogCursor) -> Result<u64, Failure> {
        let answer = self
            .ask_leader(cursor.shard_id, Kind::LogEnd(Blank {}))
            .await?;
        // The position itself proves nothing, since a follower may apply entries before its leader
        // does.
        match answer.last_log_index {
            Some(last_index) if last_index < cursor.index => Err(cursor.misfit()),
            _ => Ok(answer.position.unwrap_or_default().index),
        }
    }

    /// Checks that a cursor from the archive belongs to its shard's present log, as far as that
    /// still shows it.
    pub async fn check_fits_log(&self, cursor: &LogCursor) -> Result<(), Failure> {
        self.log_end_after(cursor).await?;
        match self
            .ask_leader(cursor.shard_id, Kind::ReadLog(*cursor))
            .await
        {
            Err(failure) if !failure.is_only_purged() => Err(failure),
            _ => Ok(()),
        }
    }

    /// Returns a position after all changes that a shard has acknowledged.
    pub async fn log_end(&self, shard_id: u32) -> Result<LogCursor, Failure> {
        Ok(self
            .ask_leader(shard_id, Kind::LogEnd(Blank {}))
            .await?
            .position
            .unwrap_or_default())
    }

    /// Returns such positions for the data shards whose slots are wanted. Each of these slots is in
    /// exactly one of them.
    pub async fn log_ends(
        &self,
        is_wanted: impl Fn(SlotRange) -> bool,
    ) -> Result<Vec<LogCursor>, Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        while Instant::now() < deadline {
            let shards: Vec<(u32, SlotRange)> = self
                .router
                .shard_map()?
                .shards()
                .filter(|(_, slots)| is_wanted(*slots))
                .collect();
            let asked: Vec<_> = shards
                .iter()
                .map(|(shard_id, _)| self.log_end(*shard_id))
                .collect();
            let ends = futures::future::try_join_all(asked).await?;
            if ends
                .iter()
                .zip(&shards)
                .all(|(end, (_, slots))| end.slots == Some(*slots))
            {
                return Ok(ends);
            }
            tokio::time::sleep(MAP_POLL).await;
        }
        Err(Failure::new(
            Reason::NotReady,
            "this node has not learned of a split yet",
        ))
    }
}

/// Reads one page from a snapshot of a replica's state. Also returns the number of bytes that were
/// looked at.
pub async fn read_page(
    shard: Arc<Shard>,
    request: ReadState,
) -> Result<(StatePage, usize), Failure> {
    let pinned = shard.state().pin();
    let reading = threads::spawn_blocking(move || {
        let snapshot = pinned.snapshot();
        let table = request.table();
        let users: HashSet<&[u8]> = request.users.iter().map(|user| &user[..]).collect();
        let mut page = StatePage {
            index: snapshot.applied()?.log_id.map_or(0, |id| id.index),
            ..StatePage::default()
        };
        let mut bytes = 0;
        snapshot.scan_once(table, &request.start, &mut |key, value| {
            if bytes >= PAGE_BYTES {
                page.next_key = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            bytes += key.len() + value.len() + PAIR_BYTES;
            match (!users.is_empty()).then(|| user_of_entry(table, key, request.with_pages)) {
                _ if SecurityRecord::is_secret(table, key) => {}
                // The entries of databases come first.
                Some(None) if table == Table::Objects && !request.with_pages => {
                    return ControlFlow::Break(());
                }
                Some(owner)
                    if !owner
                        .as_ref()
                        .is_some_and(|owner| users.contains(&owner[..])) => {}
                _ => page.pairs.push(effect::put(
                    table,
                    Bytes::copy_from_slice(key),
                    Bytes::copy_from_slice(value),
                )),
            }
            ControlFlow::Continue(())
        })?;
        Ok::<_, cirrus_storage::StorageError>((page, bytes))
    });
    reading
        .await
        .map_err(Failure::internal)?
        .map_err(Failure::internal)
}

/// Checks the numbers in a cursor that came over the network.
pub fn check_cursor(cursor: &LogCursor) -> Result<(), Failure> {
    let numbers = [cursor.index, cursor.fence.unwrap_or_default().sequence];
    let has_slots = cursor
        .slots
        .is_none_or(|slots| SlotRange::ALL.covers(slots) && cursor.shard_id != 0);
    match cursor.shard_id <= SHARDS_MAX
        && has_slots
        && numbers.iter().all(|number| *number < u64::MAX >> 2)
    {
        true => Ok(()),
        false => Err(Failure::invalid_field(
            "position",
            "names a shard, slots or an entry that cannot exist",
        )),
    }
}
