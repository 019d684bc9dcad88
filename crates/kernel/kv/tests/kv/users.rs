//! Compares the work on one user with a walk of the whole shard, after random histories.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::tables::collection_keys::PageSet;
use cirrus_kv::tables::database_keys::{
    database_of_entry, entry_key, page_key, page_prefix, set_record_key,
};
use cirrus_kv::tables::{DatabaseId, owner_of, tag_keys, timer_keys};
use cirrus_kv::timers::{Claimant, Timer, enqueue};
use cirrus_kv::users::{self, UserView, tag_index};
use cirrus_kv::{
    KeyRange, MemoryShard, Transaction, View, ViewError, Visit, backfill_marks, effect, evaluate,
    restoring,
};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    BackfillOutcome, BackfillTagIndex, Command, DropLeftovers, ShardUsers, SplitShard, StoredTimer,
    StoredValue, SweepExpired, Table,
};
use cirrus_proto::merge::Direction;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{DeleteUserResponse, SlotRange, TimerId, TimerState};
use cirrus_proto::{Failure, Reason};
use proptest::prelude::*;
use proptest::sample::select;
use prost::Message as _;

use crate::shard::bytes;

/// These sort differently as names, as hash tags and as escaped strings.
const USERS: &[&str] = &["a", "a\0", "ab", "abc", "a~", "b", "{", "{a", "~"];
const KEY_PATTERNS: &[&str] = &[
    "U", "{U}", "{U}x", "A{U}", "o/{U}", "o/{U}{b}", "~~{U}", "{}{U}", "{U", "U}",
];

#[derive(Clone, Debug)]
enum Change {
    Put(Bytes),
    PutExpiring(Bytes),
    Delete(Bytes),
    /// As a restore or another shard's transaction writes.
    Load(Bytes),
    Unload(Bytes),
    RolledBackPut(Bytes),
    Sweep,
    Database(DatabaseId),
    Page(Bytes),
    Timer(Bytes),
    Message(Bytes),
}

fn any_user() -> impl Strategy<Value = Bytes> {
    select(USERS).prop_map(bytes)
}

fn any_key() -> impl Strategy<Value = Bytes> {
    (select(KEY_PATTERNS), select(USERS))
        .prop_map(|(pattern, user)| pattern.replace('U', user).into())
}

fn any_changes() -> impl Strategy<Value = Vec<Change>> {
    let database = (select(vec![0, 1, 256, u32::MAX]), any_user())
        .prop_map(|(dbfile, user)| DatabaseId::new(dbfile, user, "notes"));
    let change = prop_oneof![
        6 => any_key().prop_map(Change::Put),
        2 => any_key().prop_map(Change::PutExpiring),
        3 => any_key().prop_map(Change::Delete),
        2 => any_key().prop_map(Change::Load),
        2 => any_key().prop_map(Change::Unload),
        1 => any_key().prop_map(Change::RolledBackPut),
        1 => Just(Change::Sweep),
        2 => database.prop_map(Change::Database),
        1 => any_user().prop_map(Change::Page),
        1 => any_user().prop_map(Change::Timer),
        1 => any_user().prop_map(Change::Message),
    ];
    prop::collection::vec(change, 0..60)
}

/// Returns a timer of a user, or a message from it if there is a receiver.
fn timer(user: Bytes, receiver: &str, due_at_ms: u64) -> Timer {
    let id = TimerId {
        user: user.slice_ref(routing_key(&user)),
        name: bytes(if receiver.is_empty() { "name" } else { "" }),
        receiver: bytes(receiver),
        sequence: 0,
    };
    let stored = StoredTimer {
        procedure: "post.deliver".to_owned(),
        state: TimerState::Waiting.into(),
        due_at_ms,
        ..StoredTimer::default()
    };
    Timer { id, stored }
}

impl Change {
    fn write(self, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        let soon_ms = transaction.now_ms() + 5;
        match self {
            Change::Put(key) => transaction.put(key, Bytes::new(), 0, 0).map(drop),
            Change::PutExpiring(key) => transaction.put(key, Bytes::new(), soon_ms, 0).map(drop),
            Change::Delete(key) => transaction.delete(&key).map(drop),
            Change::Load(key) => {
                let value = StoredValue {
                    version: 1,
                    ..StoredValue::default()
                };
                restoring::load(
                    &effect::put(Table::Data, key, value.encode_to_vec().into()),
                    transaction,
                )
            }
            Change::Unload(key) => restoring::load(&effect::delete(Table::Data, key), transaction),
            Change::RolledBackPut(key) => {
                let savepoint = transaction.savepoint();
                Change::Put(key).write(transaction)?;
                transaction.rollback_to(savepoint);
                Ok(())
            }
            Change::Sweep => {
                let sweep = Kind::SweepExpired(SweepExpired { limit: 100 });
                evaluate(&Command::own(sweep), transaction).map(drop)
            }
            Change::Database(id) => {
                transaction.write(Table::Objects, entry_key(&id).into(), Bytes::new())?;
                transaction.write(
                    Table::Objects,
                    page_key(&page_prefix(&id, 0), 1),
                    Bytes::new(),
                )
            }
            Change::Page(user) => transaction.write(
                Table::Objects,
                PageSet::new(&user, 1).page_key(1),
                Bytes::new(),
            ),
            Change::Timer(user) => {
                let timer = timer(user, "", soon_ms);
                let replaced = Timer::load(transaction, timer.id.clone())?;
                timer.insert(transaction, replaced.as_ref(), Claimant::Client)
            }
            Change::Message(sender) => {
                enqueue(transaction, timer(sender, "b", soon_ms), Claimant::Client)
            }
        }
    }
}

fn apply(shard: &mut MemoryShard, changes: impl IntoIterator<Item = Change>) {
    for change in changes {
        shard.advance_to(shard.head.clock_ms + 1);
        shard
            .try_run(|transaction| change.write(transaction))
            .unwrap();
    }
}

fn run(shard: &mut MemoryShard, kind: Kind) {
    shard
        .try_run(|transaction| evaluate(&Command::own(kind), transaction))
        .unwrap();
}

fn indexed_shard(changes: impl IntoIterator<Item = Change>) -> MemoryShard {
    let mut shard = MemoryShard::default();
    tag_index::begin_if_empty(&mut shard.head, &shard.view);
    apply(&mut shard, changes);
    shard
}

/// Returns a shard as the releases without a tag index have written it.
fn unindexed_shard(changes: impl IntoIterator<Item = Change>) -> MemoryShard {
    let mut shard = MemoryShard::default();
    apply(&mut shard, changes);
    shard
}

fn keys(shard: &MemoryShard, table: Table) -> Vec<Bytes> {
    shard.view.table(table).keys().cloned().collect()
}

fn index_entries(shard: &MemoryShard) -> BTreeSet<Bytes> {
    let objects = keys(shard, Table::Objects).into_iter();
    objects
        .filter(|key| tag_keys::is_tag_entry(Table::Objects, key))
        .collect()
}

fn check_index(shard: &MemoryShard) {
    let mut expected = BTreeSet::new();
    for table in [Table::Data, Table::Objects] {
        for key in keys(shard, table) {
            expected.extend(tag_keys::index_key_in(table, &key));
        }
    }
    assert_eq!(index_entries(shard), expected);
}

fn visited(view: &dyn View, direction: Direction, table: Table, range: &KeyRange) -> Vec<Bytes> {
    let mut keys = Vec::new();
    let mut collect = |key: &[u8], _: &[u8]| {
        keys.push(Bytes::copy_from_slice(key));
        ControlFlow::Continue(())
    };
    view.scan_in(direction, table, &range.start, range.end(), &mut collect)
        .unwrap();
    keys
}

fn belongs_to(user: &[u8], table: Table, key: &[u8]) -> bool {
    owner_of(table, key, true).as_deref() == Some(user)
}

fn check_scans(shard: &MemoryShard, user: &[u8], table: Table, range: &KeyRange) {
    let user_view = UserView::new(&shard.view, &shard.head, user);
    for direction in [Direction::Ascending, Direction::Descending] {
        let own_entries = |view: &dyn View| {
            let mut keys = visited(view, direction, table, range);
            keys.retain(|key| belongs_to(user, table, key) && key[0] != timer_keys::DUE);
            keys
        };
        assert_eq!(own_entries(&user_view), own_entries(&shard.view));
    }
}

proptest! {
    #[test]
    fn a_users_scan_finds_what_a_walk_finds(
        changes in any_changes(),
        user in prop_oneof![4 => any_user(), 1 => any_key()],
        start in any_key(),
        end in any_key(),
    ) {
        let shard = indexed_shard(changes);
        check_index(&shard);
        check_scans(&shard, &user, Table::Data, &KeyRange::default());
        check_scans(&shard, &user, Table::Data, &KeyRange { start, end });
        for start in keys(&shard, Table::Objects) {
            check_scans(&shard, &user, Table::Objects, &KeyRange::between(&start, None));
            let end = tag_keys::indexed_databases().end;
            check_scans(&shard, &user, Table::Objects, &KeyRange { start, end });
        }
    }

    #[test]
    fn a_backfill_misses_no_concurrent_write(
        before in any_changes(),
        during in any_changes(),
        user in any_user(),
    ) {
        let mut shard = unindexed_shard(before);
        prop_assert!(index_entries(&shard).is_empty());

        run(&mut shard, Kind::BackfillTagIndex(BackfillTagIndex::default()));
        let steps = [Table::Data, Table::Objects].map(|table| BackfillTagIndex {
            table: table.into(),
            keys: keys(&shard, table),
            is_last: table == Table::Objects,
        });
        apply(&mut shard, during);
        check_scans(&shard, &user, Table::Data, &KeyRange::default());

        for step in steps {
            run(&mut shard, Kind::BackfillTagIndex(step));
        }
        prop_assert!(shard.head.has_tag_index());
        check_index(&shard);
    }

    #[test]
    fn index_entries_follow_their_keys_in_a_split(changes in any_changes()) {
        let mut shard = indexed_shard(changes);
        let request = SplitShard { new_shard_id: 2, slots: Some(SlotRange::ALL) };
        run(&mut shard, Kind::SplitShard(request));
        run(&mut shard, Kind::DropLeftovers(DropLeftovers {}));

        for table in [Table::Data, Table::Objects] {
            for key in keys(&shard, table) {
                if shard.head.has_given_up(table, &key) {
                    shard.view.apply(&[effect::delete(table, key)]);
                }
            }
        }
        check_index(&shard);

        let [kept, _] = SlotRange::ALL.halves().unwrap();
        prop_assert!(keys(&shard, Table::Data).iter().all(|key| kept.has_key(key)));
    }
}

/// Returns a shard in which the users `a`, `ab` and `b` have this many entries of each kind.
fn crowded_shard(count: usize) -> MemoryShard {
    let mut changes = Vec::new();
    for user in ["a", "ab", "b"] {
        for number in 0..count {
            changes.push(Change::Put(format!("{{{user}}}{number}").into()));
            changes.push(Change::Put(format!("orders/{number}/{{{user}}}").into()));
            changes.push(Change::Database(DatabaseId::new(
                7,
                user,
                number.to_string(),
            )));
            changes.push(Change::Message(bytes(user)));
        }
    }
    indexed_shard(changes)
}

#[test]
fn a_users_scan_passes_over_the_other_users() {
    let shard = crowded_shard(300);
    let view = UserView::new(&shard.view, &shard.head, b"ab");
    for table in [Table::Data, Table::Objects] {
        check_scans(&shard, b"ab", table, &KeyRange::default());

        let mut others = visited(&view, Direction::Ascending, table, &KeyRange::default());
        others.retain(|key| !belongs_to(b"ab", table, key));
        assert!(others.len() < 10, "{others:?}");
    }
}

#[test]
fn an_erasure_leaves_no_name_in_the_index() {
    let key = bytes("orders/{a}");
    let mut shard = indexed_shard([Change::Put(key.clone())]);
    // To a transaction, an erased value looks like a missing one.
    shard
        .view
        .apply(&[effect::delete(Table::Data, key.clone())]);

    shard
        .try_run(|transaction| restoring::remove_erased(Table::Data, &key, transaction))
        .unwrap();
    assert_eq!(shard.view.count(Table::Objects), 0);
}

/// Lists all users, as if each half of the slots were a shard with the other half's leftovers.
fn listed_users(shard: &mut MemoryShard, limit: u32) -> Vec<Bytes> {
    all_pages(shard, limit, false)
}

fn all_pages(shard: &mut MemoryShard, limit: u32, with_untagged_keys: bool) -> Vec<Bytes> {
    shard.view.apply(&[shard.head.effect()]);
    let mut listed = Vec::new();
    let mut cursor = Bytes::new();
    loop {
        let parts = SlotRange::ALL.halves().unwrap().map(|slots| {
            let query = ShardUsers {
                limit,
                cursor: cursor.clone(),
                slots: Some(slots),
                with_untagged_keys,
            };
            let part = users::list(&shard.view, &query).unwrap();
            assert!(part.users.iter().all(|user| slots.has_key(user)));
            part
        });
        let page = users::merge_pages(parts, limit as usize);
        assert!(page.users.len() <= limit as usize);

        listed.extend(page.users);
        if page.cursor.is_empty() {
            return listed;
        }
        assert!(page.cursor > cursor);
        cursor = page.cursor;
    }
}

fn users_by_walk(shard: &MemoryShard) -> Vec<Bytes> {
    let mut users = BTreeSet::new();
    for key in keys(shard, Table::Data) {
        if routing_key(&key) != key {
            users.insert(key.slice_ref(routing_key(&key)));
        }
    }
    for key in keys(shard, Table::Objects) {
        users.extend(database_of_entry(&key).map(|id| id.user));
        users.extend(timer_keys::id_of_record(&key).map(|id| id.user));
    }
    users.into_iter().collect()
}

fn delete_step(shard: &mut MemoryShard, user: &Bytes) -> Result<DeleteUserResponse, Failure> {
    shard.try_run(|transaction| users::delete_step(user, transaction))
}

/// Returns the objects that a user's deletion should leave, apart from the tag index.
fn objects_without(shard: &MemoryShard, user: &[u8]) -> BTreeSet<Bytes> {
    let mut objects = BTreeSet::new();
    for key in keys(shard, Table::Objects) {
        let is_own = belongs_to(user, Table::Objects, &key);
        if is_own && let Some(id) = database_of_entry(&key) {
            objects.insert(set_record_key(&id, 0));
        } else if !is_own || !timer_keys::is_timer_entry(Table::Objects, &key) {
            objects.insert(key);
        }
    }
    &objects - &index_entries(shard)
}

proptest! {
    #[test]
    fn pages_list_each_user_once_in_byte_order(changes in any_changes(), limit in 1..5u32) {
        let mut shard = indexed_shard(changes);
        prop_assert_eq!(listed_users(&mut shard, limit), users_by_walk(&shard));

        let mut owners = BTreeSet::from_iter(users_by_walk(&shard));
        let keys = keys(&shard, Table::Data);
        owners.extend(keys.iter().map(|key| key.slice_ref(routing_key(key))));
        prop_assert_eq!(all_pages(&mut shard, limit, true), Vec::from_iter(owners));
    }

    #[test]
    fn a_deletion_takes_all_of_one_user_and_nothing_else(
        changes in any_changes(),
        user in any_user(),
    ) {
        // Messages to other users stay.
        let is_outgoing = |change: &Change| {
            matches!(change, Change::Message(sender) if *sender == user && user != "b")
        };
        let changes = changes.into_iter().filter(|change| !is_outgoing(change));
        let mut shard = indexed_shard(changes);
        let expected_objects = objects_without(&shard, &user);
        let mut expected_keys = keys(&shard, Table::Data);
        let own_keys = expected_keys.extract_if(.., |key| routing_key(key) == user);
        let live_count = own_keys.filter_map(|key| shard.begin().get(&key).unwrap()).count();

        let response = delete_step(&mut shard, &user).unwrap();
        prop_assert!(!response.more);
        prop_assert_eq!(response.keys, live_count as u64);
        prop_assert_eq!(keys(&shard, Table::Data), expected_keys);
        prop_assert_eq!(objects_without(&shard, b"nobody"), expected_objects);
        check_index(&shard);
    }
}

#[test]
fn the_search_for_untagged_keys_goes_on_behind_many_tagged_ones() {
    let tagged = (0..11_000).map(|number| Bytes::from(format!("m{number}/{{n}}")));
    let all = tagged.chain([bytes("a"), bytes("z")]);
    let mut shard = indexed_shard(all.map(Change::Put));
    assert_eq!(all_pages(&mut shard, 10, true), ["a", "n", "z"]);
}

#[test]
fn a_large_user_is_deleted_in_bounded_steps_and_timers_first() {
    let mut shard = crowded_shard(300);
    for (expected, more) in [
        ([300, 200, 0], true),
        ([0, 400, 100], true),
        ([0, 0, 200], false),
        ([0, 0, 0], false),
    ] {
        let step = delete_step(&mut shard, &bytes("b")).unwrap();
        assert_eq!([step.timers, step.keys, step.databases], expected);
        assert_eq!(step.more, more);
    }
    assert_eq!(listed_users(&mut shard, 10), ["a", "ab"]);
}

#[test]
fn a_user_keeps_the_mark_of_a_backfill_until_its_data_is_deleted() {
    let mut shard = crowded_shard(300);
    let started_at_ms = 7;
    let outcome = BackfillOutcome::default();
    shard
        .try_run(|transaction| backfill_marks::store(started_at_ms, b"b", &outcome, transaction))
        .unwrap();

    for has_more in [true, true, false] {
        let step = delete_step(&mut shard, &bytes("b")).unwrap();
        assert_eq!(step.more, has_more);
        let mark = backfill_marks::find(started_at_ms, b"b", &shard.begin()).unwrap();
        assert_eq!(mark.is_some(), has_more);
    }
}

#[test]
fn lists_and_deletions_wait_for_the_backfill() {
    let mut shard = unindexed_shard([Change::Put(bytes("orders/{a}"))]);
    run(
        &mut shard,
        Kind::BackfillTagIndex(BackfillTagIndex::default()),
    );
    shard.view.apply(&[shard.head.effect()]);

    let list = users::list(&shard.view, &ShardUsers::default());
    assert_eq!(list.unwrap_err().reason, Reason::NotReady);
    let deletion = delete_step(&mut shard, &bytes("a"));
    assert_eq!(deletion.unwrap_err().reason, Reason::NotReady);
}

#[test]
fn a_shard_with_only_databases_needs_the_backfill() {
    let database = Change::Database(DatabaseId::new(7, "a", "notes"));
    let mut shard = unindexed_shard([database]);
    tag_index::begin_if_empty(&mut shard.head, &shard.view);
    assert!(!tag_index::is_complete(&shard.view, &shard.head).unwrap());
}

struct CountingView<'v> {
    view: &'v dyn View,
    seeks: Cell<usize>,
}

impl View for CountingView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.seeks.set(self.seeks.get() + 1);
        self.view.get(table, key)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.seeks.set(self.seeks.get() + 1);
        self.view.scan_in(direction, table, start, end, visit)
    }
}

#[test]
fn another_users_dbfiles_add_no_work_to_a_list_or_a_deletion() {
    let seeks_among = |dbfile_count: u32| {
        let databases = (0..dbfile_count).map(|dbfile| DatabaseId::new(dbfile, "b", "notes"));
        let mut shard = indexed_shard(databases.map(Change::Database));
        shard.view.apply(&[shard.head.effect()]);
        let view = CountingView {
            view: &shard.view,
            seeks: Cell::new(0),
        };

        users::list(&view, &ShardUsers::default()).unwrap();
        let mut transaction = Transaction::new(&view, shard.head, &Default::default());
        users::delete_step(&bytes("a"), &mut transaction).unwrap();
        view.seeks.get()
    };
    assert_eq!(seeks_among(100), seeks_among(2));
}

#[test]
fn index_entries_take_no_room_in_a_write_set() {
    let bytes_after_put = |key: &'static str| {
        let view = cirrus_kv::MemoryView::default();
        let mut head = cirrus_kv::ShardHead::default();
        tag_index::begin_if_empty(&mut head, &view);
        let mut transaction = Transaction::new(&view, head, &Default::default());
        transaction.put(key.into(), Bytes::new(), 0, 0).unwrap();
        transaction.write_set_bytes()
    };

    assert_eq!(
        bytes_after_put("orders/{ada}"),
        bytes_after_put("{ada}/orders")
    );
}

#[test]
fn a_user_has_data_once_a_key_or_a_database_is_committed() {
    let database = entry_key(&DatabaseId::new(0, bytes("ada"), "notes"));
    for (table, key) in [
        (Table::Data, bytes("ada")),
        (Table::Data, bytes("{ada}x")),
        (Table::Objects, database.into()),
    ] {
        let mut shard = MemoryShard::default();
        let mut transaction = shard.begin();
        transaction.write(table, key, Bytes::new()).unwrap();
        assert!(!users::has_data(b"ada", &transaction).unwrap());

        let (effects, head) = transaction.finish();
        shard.apply(effects, head);
        assert!(users::has_data(b"ada", &shard.begin()).unwrap());
        assert!(!users::has_data(b"ad", &shard.begin()).unwrap());
    }
}
