use std::collections::BTreeMap;

use cirrus_kv::staged_changes::{self, ReadSet, StagedChange};
use cirrus_kv::{AnyKey, MemoryShard};
use cirrus_proto::limits::Limits;
use prost::Message as _;
use rand::prelude::*;

use super::*;
use crate::{Reply, table};

/// A shard in memory that runs Redis's commands.
#[derive(Default)]
struct Shard {
    memory: MemoryShard,
}

impl Shard {
    fn with_list(length: usize) -> Shard {
        let elements = " 0123456789abcdefghij".repeat(length);
        let mut shard = Shard::default();
        shard.call(&format!("rpush {{u}}list{elements}"));
        shard
    }

    /// Runs one transaction, and applies its effects.
    fn run<T>(&mut self, work: impl FnOnce(&mut Context<'_, '_>) -> Result<T>) -> T {
        self.memory
            .run(|transaction| work(&mut Context::new(transaction, &AnyKey, usize::MAX)).unwrap())
    }

    /// Returns the size of the last transaction's effects.
    fn written_bytes(&self) -> usize {
        let effects = &self.memory.last_effects;
        effects.iter().map(|effect| effect.encoded_len()).sum()
    }

    fn call(&mut self, command: &str) -> Reply {
        let words: Vec<Bytes> = command
            .split(' ')
            .map(|word| word.to_owned().into())
            .collect();
        self.run(|context| context.call(table::find(&words)?, &words))
    }

    /// Sweeps until nothing more is due, and returns how many objects are left.
    fn sweep(&mut self) -> usize {
        loop {
            let outcome = self.run(|context| Ok(collections::sweep(context.transaction)?));
            if !outcome.more {
                return self.memory.view.count(Table::Objects);
            }
        }
    }
}

/// What a tree should contain.
type Model = BTreeMap<Bytes, Bytes>;

/// Returns one of 4,000 keys. Some are larger than a page.
fn random_key(random: &mut StdRng) -> Bytes {
    const WIDTHS: [usize; 7] = [4, 4, 30, 30, 30, 30, 1500];

    let number = random.random_range(0..4000);
    let width = WIDTHS[number % WIDTHS.len()];
    format!("{number:0width$}").into()
}

/// Checks the levels, counts and sizes of the pages below a page, and returns how many there are.
fn check_pages_below(tree: &Tree, context: &Context<'_, '_>, page: &[u8]) -> usize {
    let counted = page::entries(page).last().map(|entry| entry.ranks.end);
    assert_eq!(counted, Some(page::count(page)));
    if page::is_leaf(page) {
        return 0;
    }

    let mut page_count = 0;
    for entry in page::entries(page) {
        let child = tree.read_page(context, entry.child).unwrap();
        assert_eq!(page::level(&child) + 1, page::level(page));
        assert_eq!(page::count(&child), entry.ranks.end - entry.ranks.start);
        assert!(child.len() <= PAGE_BYTES || page::split(&child).is_none());
        page_count += 1 + check_pages_below(tree, context, &child);
    }
    page_count
}

/// Compares a tree with its model, and returns how many pages it has, with its owner's page.
fn check_tree(tree: &Tree, context: &Context<'_, '_>, model: &Model) -> usize {
    let backwards = tree.elements(context, 0..tree.len(), End::Back).unwrap();
    let elements = backwards
        .iter()
        .map(|element| (&element.key, &element.value));
    assert!(elements.rev().eq(model));

    1 + check_pages_below(tree, context, &tree.collection.root)
}

#[test]
fn a_tree_equals_a_sorted_map_and_leaks_no_page() {
    let mut shard = Shard::default();
    let mut model = Model::new();
    let mut random = StdRng::seed_from_u64(1);

    for step in 0..30_000 {
        let key = random_key(&mut random);
        let is_shrinking = step / 5000 % 2 == 1;
        let is_removal = random.random_bool(if is_shrinking { 0.5 } else { 0.05 });

        let page_count = shard.run(|context| {
            let mut tree = Tree::open(context, b"k", ValueType::Hash)?;
            let found = tree.seek(context, &key)?;
            assert_eq!(found.value.as_ref(), model.get(&key));

            if is_shrinking && step % 125 == 0 {
                let count = random.random_range(1..3000);
                let keys: Vec<_> = (0..count)
                    .map(|_| random_key(&mut random).to_vec())
                    .collect();
                tree.remove_keys(context, keys.clone(), &mut |key, value| {
                    assert!(keys.iter().any(|wanted| wanted == key));
                    assert_eq!(model.remove(key).as_deref(), Some(value));
                })?;
                assert!(keys.iter().all(|key| !model.contains_key(&key[..])));
            } else if is_removal && step % 2 == 1 {
                let next_key = model
                    .range(key.clone()..)
                    .next()
                    .map(|(key, _)| key.clone());
                let removed_key = next_key.unwrap_or(key);
                let removed = tree.remove(context, &removed_key)?;
                assert_eq!(removed, model.remove(&removed_key));
            } else if is_removal {
                let count_max = if step % 200 == 0 { 300 } else { 1 };
                let count = (tree.len() - found.rank).min(count_max);
                tree.remove_ranks(context, found.rank..found.rank + count)?;

                let following = model.range(key..).map(|(key, _)| key.clone());
                let removed_keys: Vec<Bytes> = following.take(count as usize).collect();
                for key in &removed_keys {
                    model.remove(key);
                }
            } else {
                let value_bytes = if step % 97 == 0 { 5000 } else { step % 40 };
                let value = Bytes::from(vec![step as u8; value_bytes]);
                tree.put(context, &key, &value)?;
                model.insert(key, value);
            }

            let is_checked = step % 250 == 0 && tree.has_page_set() && !tree.is_empty();
            let page_count = is_checked.then(|| check_tree(&tree, context, &model));
            tree.save(context)?;
            Ok(page_count)
        });

        if let Some(page_count) = page_count {
            assert_eq!(shard.sweep(), page_count);
        }
    }
}

#[test]
fn a_change_to_a_large_collection_writes_little() {
    let mut shard = Shard::with_list(50_000);
    for command in [
        "lset {u}list 25000 x",
        "lrem {u}list 1 x",
        "lpop {u}list",
        "rename {u}list {u}new",
        "del {u}new",
    ] {
        shard.call(command);
        assert!(
            (1..4 * PAGE_BYTES).contains(&shard.written_bytes()),
            "{command}: {}",
            shard.written_bytes()
        );
    }
    assert_eq!(shard.sweep(), 0);
}

#[test]
fn a_sweep_deletes_exactly_the_pages_that_no_key_has() {
    let pages = Shard::with_list(1000).sweep();
    let cases = [
        ("set {u}list x", 0),
        ("ltrim {u}list 1 0", 0),
        ("rename {u}list {u}b", 1),
        ("rename {u}list {v}b", 1),
        ("copy {u}list {u}b", 2),
    ];
    for (command, copies) in cases {
        let mut shard = Shard::with_list(1000);
        shard.call(command);
        assert_eq!(shard.sweep(), copies * pages, "{command}");
    }
}

#[test]
fn the_pages_of_a_locked_user_stay_until_the_lock_is_released() {
    let mut shard = Shard::with_list(1000);
    shard.call("del {u}list");
    shard.memory.head.lock_buckets = u64::MAX;
    assert_eq!(shard.memory.view.count(Table::Objects), shard.sweep());
}

/// Changes a tree and its model in the same way. The tree is left with at least one element.
fn change_at_random(
    context: &mut Context<'_, '_>,
    model: &mut Model,
    random: &mut StdRng,
) -> Result<()> {
    // A later command must know which pages an earlier one has copied.
    for _ in 0..2 {
        let mut tree = Tree::open(context, b"k", ValueType::Hash)?;
        let keys = (0..random.random_range(0..300)).map(|_| random_key(random).to_vec());
        tree.remove_keys(context, keys.collect(), &mut |key, _| {
            drop(model.remove(key))
        })?;

        for _ in 0..random.random_range(1..80) {
            let key = random_key(random);
            let value = Bytes::from(random.random::<u64>().to_string());
            tree.put(context, &key, &value)?;
            model.insert(key, value);
        }
        tree.save(context)?;
    }
    Ok(())
}

/// A staged change on its way, and what the tree contains if it commits.
struct Pending {
    change: StagedChange,
    model: Model,
}

impl Pending {
    fn plan(shard: &Shard, mut model: Model, random: &mut StdRng) -> Pending {
        let reads = ReadSet::new(&shard.memory.view, shard.memory.head.clock_ms);
        let mut transaction = shard.memory.begin_over(&reads);
        let mut context = Context::new(&mut transaction, &AnyKey, usize::MAX);
        context.is_large = true;
        change_at_random(&mut context, &mut model, random).unwrap();

        let limits = Limits {
            write_set_bytes: 128 << 10,
            ..Limits::DEFAULT
        };
        let change = StagedChange::plan(b"k", random.random(), transaction, &reads, &limits);
        Pending {
            change: change.unwrap().unwrap(),
            model,
        }
    }
}

#[test]
fn rival_and_abandoned_staged_changes_neither_damage_a_tree_nor_leak_a_page() {
    let mut shard = Shard::default();
    let mut model = Model::new();
    let mut random = StdRng::seed_from_u64(1);
    shard.run(|context| change_at_random(context, &mut model, &mut random));

    let mut rivals: [Option<Pending>; 2] = [None, None];
    let mut commit_count = 0;
    let mut refusal_count = 0;
    for step in 1..=1500 {
        let rival = &mut rivals[usize::from(random.random_ratio(1, 8))];
        match (random.random_range(0..30), rival.take()) {
            (0, _abandoned) => {}
            (_, None) => *rival = Some(Pending::plan(&shard, model.clone(), &mut random)),
            (_, Some(mut pending)) if !pending.change.parts.is_empty() => {
                let part = pending.change.parts.remove(0);
                match shard
                    .memory
                    .try_run(|state| staged_changes::stage(b"k", &part, state))
                {
                    Ok(()) => *rival = Some(pending),
                    Err(_) => refusal_count += 1,
                }
            }
            (_, Some(pending)) => {
                let commit = &pending.change.commit;
                if shard
                    .memory
                    .try_run(|state| staged_changes::commit(b"k", commit, state))
                    .is_ok()
                {
                    model = pending.model;
                    commit_count += 1;
                }
            }
        }

        match random.random_range(0..30) {
            0 => shard.run(|context| change_at_random(context, &mut model, &mut random)),
            1 => {
                shard.memory.try_run(collections::sweep).unwrap();
            }
            _ => {}
        }

        let page_count = shard.run(|context| {
            let tree = Tree::open(context, b"k", ValueType::Hash)?;
            Ok(check_tree(&tree, context, &model))
        });
        if step % 50 == 0 {
            // After a day, whatever is staged counts as abandoned.
            shard.memory.head.clock_ms += 86_400_000;
            assert_eq!(shard.sweep(), page_count);
        }
    }
    assert!(
        commit_count > 30 && refusal_count > 30,
        "{commit_count} {refusal_count}"
    );
}
