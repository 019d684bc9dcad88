use std::collections::BTreeMap;

use cirrus_kv::{AnyKey, MemoryView, ShardHead, Transaction};
use cirrus_proto::limits::Limits;
use prost::Message as _;
use rand::prelude::*;

use super::*;
use crate::{Reply, table};

#[derive(Default)]
struct Shard {
    state: MemoryView,
    head: ShardHead,
    written_bytes: usize,
}

impl Shard {
    fn run<T>(&mut self, work: impl FnOnce(&mut Context<'_, '_>) -> Result<T>) -> T {
        let mut tx = Transaction::new(&self.state, self.head, &Limits::DEFAULT);
        let outcome = work(&mut Context::new(&mut tx, &AnyKey, usize::MAX)).unwrap();
        let (effects, head) = tx.finish();
        self.state.apply(&effects);
        self.head = head;
        self.written_bytes = effects.iter().map(|effect| effect.encoded_len()).sum();
        outcome
    }

    fn call(&mut self, command: &str) -> Reply {
        let words = Vec::from_iter(command.split(' ').map(|word| Bytes::from(word.to_owned())));
        self.run(|cx| cx.call(table::find(&words)?, &words))
    }

    fn with_list(length: usize) -> Shard {
        let mut shard = Shard::default();
        shard.call(&format!(
            "rpush {{u}}list{}",
            " 0123456789abcdefghij".repeat(length)
        ));
        shard
    }

    fn sweep(&mut self) -> usize {
        while self.run(|cx| Ok(collections::sweep(cx.tx)?)).more {}
        self.state.count(Table::Objects)
    }
}

fn pages_below(tree: &Tree, cx: &Context<'_, '_>, page: &[u8]) -> usize {
    let children = page::entries(page).filter(|_| !is_leaf(page));
    children
        .map(|entry| 1 + pages_below(tree, cx, &tree.read(cx, entry.child).unwrap()))
        .sum()
}

#[test]
fn a_tree_equals_a_sorted_map_and_leaks_no_page() {
    let mut shard = Shard::default();
    let mut model = BTreeMap::new();
    let mut random = StdRng::seed_from_u64(1);
    for step in 0..30_000 {
        let number = random.random_range(0..4000);
        let key = Bytes::from(format!(
            "{number:0width$}",
            width = [4, 4, 30, 30, 30, 30, 1500][number % 7]
        ));
        let is_shrinking = step / 5000 % 2 == 1;
        let pages = shard.run(|cx| {
            let mut tree = Tree::open(cx, b"k", ValueType::Hash)?;
            let (rank, found) = tree.seek(cx, &key)?;
            assert_eq!(found.as_ref(), model.get(&key));
            if random.random_bool(if is_shrinking { 0.5 } else { 0.05 }) {
                let ranks = rank..tree.len().min(rank + if step % 200 == 0 { 300 } else { 1 });
                let keys = Vec::from_iter(
                    model
                        .range(key..)
                        .take(ranks.clone().count())
                        .map(|(key, _)| Bytes::clone(key)),
                );
                keys.iter().for_each(|key| drop(model.remove(key)));
                tree.remove_ranks(cx, ranks)?;
            } else {
                let value = Bytes::from(vec![
                    step as u8;
                    if step % 97 == 0 { 5000 } else { step % 40 }
                ]);
                tree.put(cx, &key, &value)?;
                model.insert(key, value);
            }
            let is_checked = step % 250 == 0 && tree.stored.page_set != 0 && !tree.is_empty();
            if is_checked {
                assert!(
                    tree.elements(cx, 0..tree.len(), true)?
                        .into_iter()
                        .rev()
                        .eq(model.clone())
                );
            }
            let pages = is_checked.then(|| 1 + pages_below(&tree, cx, &tree.stored.root));
            tree.save(cx).map(|()| pages)
        });
        pages.inspect(|pages| assert_eq!(shard.sweep(), *pages));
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
            (1..4 * PAGE_BYTES).contains(&shard.written_bytes),
            "{command}: {}",
            shard.written_bytes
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
    shard.head.lock_buckets = u64::MAX;
    assert_eq!(shard.state.count(Table::Objects), shard.sweep());
}
