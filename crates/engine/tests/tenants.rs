//! What one caller can do to the sessions and the shard of others.
#![allow(clippy::unwrap_used)]

mod shard;

use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Caller, Command};
use cirrus_proto::v1::IncrementRequest;
use shard::{Shard, increment, request_id};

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
