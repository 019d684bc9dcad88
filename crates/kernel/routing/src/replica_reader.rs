//! Asks replicas about their logs and states, and answers such requests.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::tables::user_of_entry;
use cirrus_kv::users::UserView;
use cirrus_kv::{ShardHead, View as _, effect};
use cirrus_platform::threads;
use cirrus_proto::internal::v1::history_request::Kind;
use cirrus_proto::internal::v1::{
    Blank, Effect, HistoryAnswer, HistoryRequest, LogCursor, LogSegment, ReadState, SecurityRecord,
    StatePage, Table, execute_request,
};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, SHARDS_MAX};
use cirrus_replication::{LogTail, Node, Recipient, Replication, SealedView, Shard};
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
/// Maximum number of concurrent reads of logs and states.
const READS_MAX: usize = 8;
/// How often to check whether this node has learned of a split.
const MAP_POLL: Duration = Duration::from_millis(20);
/// A wait that fails within this time of its limit counts as timed out.
const TIMEOUT_TOLERANCE: Duration = Duration::from_millis(20);
/// A cursor's index and sequence number must be below this. No log gets so far, and adding to such
/// a number cannot overflow.
const CURSOR_NUMBER_LIMIT: u64 = u64::MAX >> 2;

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
        self.cluster.check_knows_cluster()?;
        let Some(kind) = request.kind else {
            return Err(Failure::unknown_kind());
        };

        let mut answer = HistoryAnswer::default();
        match kind {
            Kind::ReadLog(cursor) => {
                answer.segment = Some(self.read_local_log(shard_id, cursor).await?);
            }
            Kind::AwaitLog(index) => {
                let shard = self.router.local_replica(shard_id)?;
                answer.position = Some(self.await_entry(&shard, index, deadline).await?);
            }
            Kind::LogEnd(_) => {
                let shard = self.router.local_replica(shard_id)?;
                answer.position = Some(self.own_log_end(&shard, deadline).await?);
                answer.last_log_index = shard.survivor().last_log_id.map(|last| last.index);
            }
            Kind::LogStart(_) => {
                let shard = self.router.local_replica(shard_id)?;
                self.check_follows_leader(&shard)?;
                let first_position = shard.first_position().await?;
                answer.position = Some(self.cluster.with_slots(first_position));
            }
            Kind::ReadState(request) => {
                let shard = self.router.local_replica(shard_id)?;
                shard.read_barrier(deadline).await?;
                let read = self.with_permit(read_page(shard.clone(), request)).await;
                let (page, _) = read.map_err(|failure| shard.retryable_if_damaged(failure))?;
                answer.page = Some(page);
                answer.position = Some(self.cluster.with_slots(shard.position()));
            }
        }
        Ok(answer)
    }

    /// Returns the next entries after a cursor from this node's replica.
    async fn read_local_log(
        &self,
        shard_id: u32,
        cursor: LogCursor,
    ) -> Result<LogSegment, Failure> {
        check_cursor(&cursor)?;
        let shard = self.router.local_replica(shard_id)?;
        let segment = self
            .with_permit(async move { shard.read_log(cursor).await })
            .await?;

        let has_nothing_new = segment.last_index == cursor.index;
        if has_nothing_new {
            let shard = self.router.local_replica(shard_id)?;
            self.check_follows_leader(&shard)?;
        }
        Ok(segment)
    }

    /// Runs a read once fewer than `READS_MAX` others are running. The read gets a task of its own:
    /// the future of a change stream is not polled while its client does not read, and would hold
    /// the permit all that time.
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

        match task.join_next().await {
            Some(Ok(result)) => result,
            Some(Err(join_error)) => Err(Failure::internal(join_error)),
            None => Err(Failure::bug("a read ended without a result")),
        }
    }

    /// Checks that the replica is a voter that knows its leader. One that is cut off, or is still
    /// being filled, must not make a reader believe that nothing changes.
    fn check_follows_leader(&self, shard: &Shard) -> Result<(), Failure> {
        let follows = shard.leader().borrow().leader.is_some() && shard.is_established();
        if follows {
            Ok(())
        } else {
            Err(self.router.elsewhere(shard.id()))
        }
    }

    /// Waits until the replica has applied the entry after `after_index`, but only for a moment.
    /// Returns the replica's position either way.
    async fn await_entry(
        &self,
        shard: &Shard,
        after_index: u64,
        deadline: Instant,
    ) -> Result<LogCursor, Failure> {
        if shard.position().index > after_index {
            return Ok(shard.position());
        }
        self.check_follows_leader(shard)?;

        let until = deadline.min(Instant::now() + AWAIT_TIMEOUT);
        let next_index = after_index.saturating_add(1);
        let waited = shard.wait_applied(next_index, until).await;

        // The wait only fails early if the group has stopped.
        let has_stopped = waited.is_err() && Instant::now() + TIMEOUT_TOLERANCE < until;
        if has_stopped {
            return Err(self.router.elsewhere(shard.id()));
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

        let question = execute_request::Kind::History(request);
        self.peers
            .ask(node, shard_id, question, deadline)
            .await?
            .try_into()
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
        let answer = self.ask_leader(shard_id, Kind::ReadState(request)).await?;
        Ok(answer.page.unwrap_or_default())
    }

    /// Begins to read the keys that have the request's `start` as their prefix.
    pub fn scan(&self, shard_id: u32, request: ReadState) -> StateScan<'_> {
        StateScan {
            reader: self,
            shard_id,
            next_key: Some(request.start.clone()),
            request,
            slots: None,
        }
    }

    /// Reads a shard's stored head from its leader.
    pub async fn read_head(&self, shard_id: u32) -> Result<ShardHead, Failure> {
        let request = ReadState {
            table: Table::Meta.into(),
            start: ShardHead::KEY.into(),
            ..ReadState::default()
        };
        let page = self.read_state(shard_id, request).await?;
        match page.pairs.first() {
            Some(pair) => Ok(ShardHead::stored_by(pair)?.unwrap_or_default()),
            None => Ok(ShardHead::default()),
        }
    }

    /// Asks this node's replica, the leader and the other voters in turn, until one can answer.
    pub async fn ask_replicas(&self, shard_id: u32, kind: Kind) -> Result<HistoryAnswer, Failure> {
        let ask = |node: Recipient| {
            let kind = kind.clone();
            async move {
                let deadline = Instant::now() + REQUEST_TIMEOUT / 2;
                self.ask_node(&node, shard_id, kind, deadline).await
            }
        };
        let mut reported_failure = match ask(self.replication.node().into()).await {
            Ok(answer) => return Ok(answer),
            Err(failure) => failure,
        };

        let leader = self.router.leader_of(shard_id).leader;
        for node_id in self.other_voter_ids(shard_id, leader.as_ref()) {
            let Some(node) = self.callable_node(node_id, leader.as_ref()) else {
                continue;
            };
            let failure = match ask(self.cluster.recipient(&node)).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };

            // No later failure may hide HISTORY_PURGED, which tells the caller to try the archive.
            if reported_failure.reason != Reason::HistoryPurged {
                reported_failure = failure;
            }
        }
        Err(reported_failure)
    }

    /// Returns a shard's leader and then its voters, each once, and without this node.
    fn other_voter_ids(&self, shard_id: u32, leader: Option<&Node>) -> Vec<u64> {
        let mut node_ids = Vec::new();
        if let Some(leader) = leader {
            node_ids.push(leader.node_id);
        }
        let layout = self.cluster.layout();
        if let Some(shard) = layout.shards.get(&shard_id) {
            node_ids.extend_from_slice(&shard.voters);
        }

        let mut seen = HashSet::from([self.cluster.node_id()]);
        node_ids.retain(|node_id| seen.insert(*node_id));
        node_ids
    }

    /// Returns the node with this id, if it is worth calling and is `leader` or a known member.
    fn callable_node(&self, node_id: u64, leader: Option<&Node>) -> Option<Node> {
        if !self.replication.can_call(node_id) {
            return None;
        }
        match leader {
            Some(leader) if leader.node_id == node_id => Some(leader.clone()),
            _ => self.cluster.members().remove(&node_id),
        }
    }

    /// Returns the next entries after a cursor from some replica.
    pub async fn read_replicas(&self, cursor: &LogCursor) -> Result<LogSegment, Failure> {
        let answer = self
            .ask_replicas(cursor.shard_id, Kind::ReadLog(*cursor))
            .await?;
        Ok(answer.segment.unwrap_or_default())
    }

    /// Waits for a moment until a replica has applied an entry, which is a cursor's last one or the
    /// next. Returns that replica's position.
    pub async fn await_log(&self, cursor: &LogCursor, index: u64) -> Result<LogCursor, Failure> {
        let after_index = index.saturating_sub(1);
        let answer = self
            .ask_replicas(cursor.shard_id, Kind::AwaitLog(after_index))
            .await?;
        let applied = LogCursor {
            shard_id: cursor.shard_id,
            ..answer.position.unwrap_or_default()
        };

        // Either the replica lags, or the cursor is beyond the log. Only the leader can tell, and
        // refuses it in that case.
        if applied.index < cursor.index {
            self.log_end_after(cursor).await?;
        }
        Ok(applied)
    }

    /// Returns the entries that this node's replica applies from now on, if it has one that follows
    /// its leader.
    pub fn tail_log(&self, shard_id: u32) -> Option<LogTail> {
        let shard = self.replication.shard(shard_id)?;
        self.check_follows_leader(&shard).ok()?;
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

        // A read refuses a cursor from another history. A log that has been purged up to there
        // proves nothing against the cursor.
        let read = Kind::ReadLog(*cursor);
        match self.ask_leader(cursor.shard_id, read).await {
            Ok(_) => Ok(()),
            Err(failure) if failure.is_only_purged() => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Returns a position after all changes that a shard has acknowledged.
    pub async fn log_end(&self, shard_id: u32) -> Result<LogCursor, Failure> {
        let answer = self.ask_leader(shard_id, Kind::LogEnd(Blank {})).await?;
        Ok(answer.position.unwrap_or_default())
    }

    /// Returns the [`Self::log_end`] of each data shard whose slots are wanted. Each of these slots
    /// is in exactly one of the positions.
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
            let requests: Vec<_> = shards
                .iter()
                .map(|(shard_id, _)| self.log_end(*shard_id))
                .collect();
            let ends = futures::future::try_join_all(requests).await?;

            // A shard with other slots than in the map has been split, and the list lacks the new
            // shard.
            let is_map_current = ends
                .iter()
                .zip(&shards)
                .all(|(end, (_, slots))| end.slots == Some(*slots));
            if is_map_current {
                return Ok(ends);
            }
            tokio::time::sleep(MAP_POLL).await;
        }
        Err(Failure::new(
            Reason::NotReady,
            "this node has not learned of a recent shard split yet; retry shortly",
        ))
    }
}

/// Reads a shard's state from its leader, page by page. Each page shows another moment.
pub struct StateScan<'r> {
    reader: &'r ReplicaReader,
    shard_id: u32,
    request: ReadState,
    next_key: Option<Bytes>,
    /// The shard's slots after the latest page was read.
    pub slots: Option<SlotRange>,
}

impl StateScan<'_> {
    /// Returns the pairs of the next page. The last page may reach beyond the prefix.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Effect>>, Failure> {
        let prefix = &self.request.start;
        let Some(start) = self.next_key.clone().filter(|key| key.starts_with(prefix)) else {
            return Ok(None);
        };
        let question = Kind::ReadState(ReadState {
            start,
            ..self.request.clone()
        });
        let answer = self.reader.ask_leader(self.shard_id, question).await?;

        let page = answer.page.unwrap_or_default();
        self.next_key = page.next_key;
        self.slots = answer.position.and_then(|position| position.slots);
        Ok(Some(page.pairs))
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
        let applied = snapshot.applied()?;
        let applied_index = applied.log_id.map_or(0, |id| id.index);
        let view = SealedView(&snapshot);
        let head = ShardHead::load(&view)?;

        let mut builder = PageBuilder::new(&request, &head, applied_index);
        let mut visit = |key: &[u8], value: &[u8]| builder.visit(key, value);
        let table = request.table();
        match &request.users[..] {
            [user] if request.may_seek && head.has_tag_index() => {
                UserView::new(&view, &head, user).scan(table, &request.start, None, &mut visit)?;
            }
            _ => snapshot.scan_once(table, &request.start, &mut visit)?,
        }
        Ok((builder.page, builder.scanned_bytes))
    });
    reading.await?
}

/// Collects the entries of a scan that a request asks for.
struct PageBuilder<'a> {
    head: &'a ShardHead,
    table: Table,
    /// The users whose data is wanted. If there are none, all entries are.
    users: HashSet<&'a [u8]>,
    /// With `users`: whether the pages of their databases are wanted, too.
    with_pages: bool,
    page: StatePage,
    scanned_bytes: usize,
}

impl<'a> PageBuilder<'a> {
    fn new(request: &'a ReadState, head: &'a ShardHead, applied_index: u64) -> Self {
        PageBuilder {
            head,
            table: request.table(),
            users: request.users.iter().map(|user| &user[..]).collect(),
            with_pages: request.with_pages,
            page: StatePage {
                index: applied_index,
                ..StatePage::default()
            },
            scanned_bytes: 0,
        }
    }

    /// Adds an entry to the page if it is wanted. Returns whether the scan goes on.
    fn visit(&mut self, key: &[u8], value: &[u8]) -> ControlFlow<()> {
        if self.scanned_bytes >= PAGE_BYTES {
            self.page.next_key = Some(Bytes::copy_from_slice(key));
            return ControlFlow::Break(());
        }
        self.scanned_bytes += key.len() + value.len() + PAIR_BYTES;

        if SecurityRecord::is_secret(self.table, key) {
            return ControlFlow::Continue(());
        }
        if !self.users.is_empty() {
            match user_of_entry(self.table, key, self.with_pages) {
                Some(user) if self.users.contains(&user[..]) => {}
                // The entries of databases come first, so nothing that is wanted can follow.
                None if self.table == Table::Objects && !self.with_pages => {
                    return ControlFlow::Break(());
                }
                // The entry belongs to none of the wanted users.
                _ => return ControlFlow::Continue(()),
            }
        }

        // An erasure does not look for names among these, so they must not reach a backup.
        if self.head.has_given_up(self.table, key) {
            return ControlFlow::Continue(());
        }

        self.page.pairs.push(effect::put(
            self.table,
            Bytes::copy_from_slice(key),
            Bytes::copy_from_slice(value),
        ));
        ControlFlow::Continue(())
    }
}

/// Checks the numbers in a cursor that came over the network.
pub fn check_cursor(cursor: &LogCursor) -> Result<(), Failure> {
    let has_valid_shard = cursor.shard_id <= SHARDS_MAX;
    let has_valid_slots = match cursor.slots {
        Some(slots) => cursor.shard_id != CATALOG_SHARD && SlotRange::ALL.covers(slots),
        None => true,
    };
    let sequence = cursor.fence.unwrap_or_default().sequence;
    let has_valid_entry = cursor.index < CURSOR_NUMBER_LIMIT && sequence < CURSOR_NUMBER_LIMIT;

    if has_valid_shard && has_valid_slots && has_valid_entry {
        return Ok(());
    }
    Err(Failure::invalid_field(
        "position",
        "is invalid; pass a position exactly as Cirrus returned it",
    ))
}
