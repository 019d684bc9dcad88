//! Commands stop when their time is up, whatever they are doing.

#![allow(clippy::unwrap_used)]

use std::cell::Cell;

use bytes::Bytes;
use cirrus_kv::{AnyKey, MemoryShard, Transaction};
use cirrus_proto::internal::v1::RedisExecute;
use cirrus_proto::v1::{RedisScript, RedisUnit};
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::{
    Context, Reply, Result, RunMode, Runner, ScriptOwner, Scripts, Spec, TimeLimit, request, table,
};

/// A clock that advances only when it is asked.
struct ChecksLeft(Cell<usize>);

impl TimeLimit for ChecksLeft {
    fn check(&self, _work: usize) -> std::result::Result<(), Failure> {
        let left = self
            .0
            .get()
            .checked_sub(1)
            .ok_or_else(|| Failure::new(Reason::CallTimeout, "the time is up"))?;
        self.0.set(left);
        Ok(())
    }
}

fn call(context: &mut Context<'_, '_>, command: &str) -> Result<Reply> {
    let words: Vec<Bytes> = command
        .split(' ')
        .map(|word| word.to_owned().into())
        .collect();
    context.call(table::find(&words)?, &words)
}

fn after(commands: &[String], test: impl FnOnce(&mut Transaction<'_>)) {
    let mut shard = MemoryShard::default();
    for command in commands {
        shard.run(|transaction| {
            call(&mut Context::new(transaction, &AnyKey, usize::MAX), command).unwrap();
        });
    }
    test(&mut shard.begin());
}

#[test]
fn long_work_on_one_value_is_stopped() {
    let text = "a".repeat(5000);
    after(
        &[format!("SET text {text}"), format!("SADD set {text}")],
        |transaction| {
            for command in [
                "LCS text text".to_owned(),
                format!("SSCAN set 0 MATCH *{}b", &text[..2000]),
            ] {
                let limit = ChecksLeft(Cell::new(100));
                let mut context =
                    Context::new(transaction, &AnyKey, usize::MAX).with_time_limit(&limit);
                assert!(
                    call(&mut context, &command)
                        .unwrap_err()
                        .into_text()
                        .ends_with("the time is up")
                );
            }
        },
    );
}

#[test]
fn a_lookup_counts_the_root_of_its_collection() {
    let groups = ["a", "b", "c"]
        .map(|last| format!("XGROUP CREATE x {}{last} 0 MKSTREAM", "g".repeat(400_000)));
    after(&groups, |transaction| {
        let error = call(&mut Context::new(transaction, &AnyKey, 50_000), "EXISTS x").unwrap_err();
        assert!(error.into_text().starts_with("ERR RESULT_TOO_LARGE"));
    });
}

#[test]
fn a_sort_in_several_runs_orders_all_elements() {
    let shuffled: String = (0..1500)
        .map(|number| format!(" {}", number * 7 % 1500))
        .collect();
    after(&[format!("RPUSH list{shuffled}")], |transaction| {
        let sorted = call(
            &mut Context::new(transaction, &AnyKey, usize::MAX),
            "SORT list",
        )
        .unwrap();
        assert_eq!(
            sorted,
            Reply::array((0..1500).map(|number| Bytes::from(number.to_string())))
        );
    });
}

#[derive(Default)]
struct NoScripts;

impl Scripts for NoScripts {
    fn run(
        &mut self,
        _: &mut Context<'_, '_>,
        _: ScriptOwner,
        _: &Spec,
        _: &[Bytes],
        _: &[RedisScript],
    ) -> Result<Reply> {
        unreachable!("no script is sent")
    }
}

/// The command ends after its first word, which only splitting it can find out.
#[test]
fn a_command_with_many_words_leaves_a_shared_thread_before_it_is_split() {
    let unit = RedisUnit {
        commands: "*200000\r\n$6\r\nEXISTS\r\n".into(),
        ..Default::default()
    };
    let request = RedisExecute {
        key: "key".into(),
        units: vec![unit],
        ..Default::default()
    };
    after(&[], |transaction| {
        let mut runner = Runner::<NoScripts>::default();

        let failure = runner
            .run(&request, transaction, &AnyKey, RunMode::Read)
            .unwrap_err();
        assert_eq!(failure.reason, Reason::ResultTooLarge);

        let response = runner
            .run(&request, transaction, &AnyKey, RunMode::OwnThread)
            .unwrap();
        assert!(
            response.results[0].replies[0].starts_with(b"-ERR Protocol error"),
            "{response:?}"
        );
    });
}

/// The size in the error lacks the framing of RESP, so it was known before the encoding.
#[test]
fn a_reply_that_is_far_too_large_is_refused_before_it_is_encoded() {
    let words = ["MGET", "text", "text", "text", "text", "text", "text"];
    let unit = RedisUnit {
        commands: request::to_bytes(&words),
        ..Default::default()
    };
    let request = RedisExecute {
        key: "text".into(),
        units: vec![unit],
        ..Default::default()
    };
    after(
        &[format!("SET text {}", "a".repeat(1_000_000))],
        |transaction| {
            let response = Runner::<NoScripts>::default()
                .run(&request, transaction, &AnyKey, RunMode::OwnThread)
                .unwrap();
            let error = String::from_utf8_lossy(&response.results[0].replies[0]);
            assert!(
                error.starts_with("-ERR RESULT_TOO_LARGE") && error.contains("6000000 "),
                "{error}"
            );
        },
    );
}
