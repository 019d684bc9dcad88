//! What one caller can do to the sessions and the shard of others.
#![allow(clippy::unwrap_used)]

mod shard;

use cirrus_engine::describe;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Caller, Command};
use cirrus_proto::v1::transact_operation::Operation;
use cirrus_proto::v1::{
    BatchRequest, IncrementRequest, TransactOperation, TransactRequest, WriteOperation, write_operation,
};
use shard::{Shard, delete, increment, put, request_id};

fn transact(operations: impl IntoIterator<Item = Operation>) -> TransactRequest {
    let success = operations.into_iter().map(|one| TransactOperation { operation: Some(one) }).collect();
    TransactRequest { success, ..TransactRequest::default() }
}

#[test]
fn a_narrower_token_has_sessions_of_its_own_and_a_renewed_one_has_not() {
    let roles = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let wide = Caller { only_roles: roles(&["a", "b"]), ..Caller::account("shop") };
    let run = |shard: &mut Shard, caller: &Caller, sequence| {
        let request = IncrementRequest { request_id: request_id("c", sequence, sequence), ..increment("n", 1) };
        shard.run_command(Command::of(caller, Kind::Increment(request))).unwrap()
    };
    let mut shard = Shard::new();
    let first = run(&mut shard, &wide, 1);
    for narrow in [
        Caller { read_only: true, ..wide.clone() },
        Caller { only_roles: roles(&["a"]), ..wide.clone() },
        Caller { only_user: "n".into(), ..wide.clone() },
        Caller { roles: roles(&["a"]), ..wide.clone() },
    ] {
        assert_ne!(run(&mut shard, &narrow, 1), first);
        run(&mut shard, &narrow, 1 << 62);
    }
    let renewed = Caller { only_roles: roles(&["b", "a"]), token_ids: vec![7], expires_at_ms: 9, ..wide };
    assert_eq!(run(&mut shard, &renewed, 1), first);
}

#[test]
fn a_delete_shows_nothing_of_a_key_that_its_caller_may_not_read() {
    let operations = vec![WriteOperation { operation: Some(write_operation::Operation::Delete(delete("k"))) }];
    let batch = Kind::Batch(BatchRequest { operations, request_id: None });
    for kind in [Kind::Delete(delete("k")), batch, Kind::Transact(transact([Operation::Delete(delete("k"))]))] {
        let command = Command::own(kind);
        for may_read in [false, true] {
            let mut shard = Shard::new();
            shard.run(Kind::Put(put("k", "v"))).unwrap();
            let [with_value, without] = [(); 2].map(|()| {
                let mut reply = shard.run_command(command.clone()).unwrap().kind.unwrap();
                describe(&command).redact(&mut reply, &|_| may_read);
                reply
            });
            assert_eq!(with_value != without, may_read, "{command:?}");
        }
    }
}
