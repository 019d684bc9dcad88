//! A shard with one replica: evaluates a command, applies its effects, and checks the invariants.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::sessions::{self, Admission, OpenSessions, SmallReplies};
use cirrus_kv::{ExpiryCheck, MemoryShard, ShardHead, Transaction, View, evaluate, validate};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Command, Reply, StoredValue, SweepExpired, SweepOutcome, Table, reply,
};
use cirrus_proto::v1::{
    DeleteRequest, GetRequest, GetResponse, IncrementRequest, PutRequest, RequestId,
    WriteCondition, write_condition,
};
use cirrus_proto::{Failure, Reason};
use prost::Message;

/// Lets `work` evaluate the only command of a batch, and applies the batch unless that fails.
pub(crate) fn run_alone<T>(
    memory: &mut MemoryShard,
    command: &Command,
    work: impl FnOnce(&mut Transaction<'_>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut open = OpenSessions::new(SmallReplies::OwnRecords);
    let mut transaction = memory.begin();
    transaction.set_open_sessions(&open);
    let outcome = work(&mut transaction)?;

    let remembered = transaction.take_remembered();
    let (mut effects, head) = transaction.finish();
    if let Some(remembered) = remembered {
        open.add(command, remembered);
    }
    effects.extend(open.close(head.clock_ms));
    memory.apply(effects, head);
    Ok(outcome)
}

pub(crate) struct Shard {
    pub memory: MemoryShard,
    /// The time on the leader's clock, which may be behind the shard's.
    pub now_ms: u64,
    /// Number of evaluated commands. Repeated requests do not count, since they get their stored
    /// replies.
    pub evaluated: usize,
}

impl Shard {
    pub(crate) fn new() -> Shard {
        Shard {
            memory: MemoryShard::default(),
            now_ms: 1_000_000,
            evaluated: 0,
        }
    }

    pub(crate) fn run(&mut self, kind: Kind) -> Result<Reply, Failure> {
        self.run_command(Command::own(kind))
    }

    pub(crate) fn run_command(&mut self, command: Command) -> Result<Reply, Failure> {
        validate(&command, &self.memory.limits)?;

        // Each command begins with the stored head, as the first one of a new leader does.
        self.memory.head = ShardHead::load(&self.memory.view)?;
        self.memory.advance_to(self.now_ms);

        let reply = run_alone(&mut self.memory, &command, |transaction| {
            if let Admission::Repeat(reply) = sessions::admit(transaction, &command)? {
                return Ok(*reply);
            }
            let reply = evaluate(&command, transaction)?;
            sessions::remember(transaction, &command, &reply)?;
            self.evaluated += 1;
            Ok(reply)
        })?;

        self.store_head();
        self.check_expiry_index();
        Ok(reply)
    }

    /// Stores the head in the state, as each proposal does.
    pub(crate) fn store_head(&mut self) {
        let effect = self.memory.head.effect();
        self.memory.view.apply(&[effect]);
    }

    pub(crate) fn reason(&mut self, kind: Kind) -> Reason {
        self.run(kind).unwrap_err().reason
    }

    pub(crate) fn increment(&mut self, request: IncrementRequest) -> i64 {
        match self.run(Kind::Increment(request)).unwrap().kind {
            Some(reply::Kind::Increment(response)) => response.value,
            other => panic!("an increment was answered with {other:?}"),
        }
    }

    pub(crate) fn sweep(&mut self, limit: u32) -> SweepOutcome {
        match self
            .run(Kind::SweepExpired(SweepExpired { limit }))
            .unwrap()
            .kind
        {
            Some(reply::Kind::Sweep(outcome)) => outcome,
            other => panic!("a sweep was answered with {other:?}"),
        }
    }

    pub(crate) fn get(&self, key: &str) -> GetResponse {
        let request = GetRequest {
            key: bytes(key),
            ..GetRequest::default()
        };
        cirrus_kv::get(
            &self.memory.view,
            &ExpiryCheck::at(self.now_ms),
            &request,
            &self.memory.limits,
        )
        .unwrap()
    }

    pub(crate) fn text(&self, key: &str) -> Option<String> {
        let response = self.get(key);
        response
            .found
            .then(|| String::from_utf8(response.value.to_vec()).unwrap())
    }

    /// Checks that the expiry index contains exactly the values with an expiry, and that the head
    /// counts them correctly.
    fn check_expiry_index(&self) {
        let mut expected = Vec::new();
        for (key, stored) in pairs(&self.memory.view, Table::Data) {
            let stored = StoredValue::decode(stored).unwrap();
            if stored.expires_at_ms != 0 {
                expected.push([&stored.expires_at_ms.to_be_bytes()[..], &key].concat());
            }
        }
        expected.sort();
        let index: Vec<Vec<u8>> = pairs(&self.memory.view, Table::Expiry)
            .into_iter()
            .map(|(key, _)| key.to_vec())
            .collect();
        assert_eq!(index, expected);
        assert_eq!(
            ShardHead::load(&self.memory.view).unwrap().expiring_values,
            expected.len() as u64
        );
    }
}

pub(crate) fn pairs(view: &dyn View, table: Table) -> Vec<(Bytes, Bytes)> {
    let mut pairs = Vec::new();
    view.scan(table, &[], None, &mut |key, value| {
        pairs.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    })
    .unwrap();
    pairs
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) fn put(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: bytes(key),
        value: bytes(value),
        ..PutRequest::default()
    }
}

pub(crate) fn delete(key: &str) -> DeleteRequest {
    DeleteRequest {
        key: bytes(key),
        ..DeleteRequest::default()
    }
}

pub(crate) fn increment(key: &str, delta: i64) -> IncrementRequest {
    IncrementRequest {
        key: bytes(key),
        delta,
        ..IncrementRequest::default()
    }
}

pub(crate) fn condition(kind: write_condition::Kind) -> Option<WriteCondition> {
    Some(WriteCondition { kind: Some(kind) })
}

pub(crate) fn request_id(
    client: &str,
    sequence: u64,
    acknowledged_below: u64,
) -> Option<RequestId> {
    Some(RequestId {
        client_id: bytes(client),
        sequence,
        acknowledged_below,
        sent_at_ms: 0,
    })
}
