//! Generates the workload: keys, values, and the mix of operations.

use bytes::{BufMut as _, Bytes, BytesMut};
use clap::ValueEnum as _;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use rand_distr::Zipf;
use serde::{Deserialize, Serialize};

use crate::cart;

/// The operation that every client repeats.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// Stores a value.
    Put,
    /// Reads a value, linearizably if the system supports it. All keys are stored first.
    Get,
    /// Gets and puts in random order. All keys are stored first.
    Mixed,
    /// Reads a range of 100 keys, or of all if there are fewer. All keys are stored first (Cirrus
    /// and etcd).
    Scan,
    /// Calls a procedure that reads a number, adds one and writes it back (Cirrus and Redis).
    Call,
    /// Calls a procedure that moves an amount between two random users, of any shards. `call` is
    /// measured next, for comparison (Cirrus).
    Transfer,
    /// Calls a procedure that decodes a shopping cart of 2 KB of JSON, changes it and stores it.
    /// All carts are stored first (Cirrus and Redis).
    Cart,
    /// Calls a procedure that takes the first job of a queue, and appends a new one (Cirrus).
    Queue,
    /// Updates a row of one database that all clients share, with `Sql.Execute` (Cirrus).
    SqlUpdate,
    /// One put after the other, which every client watches. The latency is the time until a client
    /// sees it (Cirrus).
    Watch,
    /// YCSB A: half reads, half updates, of Zipfian keys.
    YcsbA,
    /// YCSB B: 95 % reads, 5 % updates.
    YcsbB,
    /// YCSB C: only reads.
    YcsbC,
    /// YCSB D: 95 % reads that prefer the newest keys, 5 % inserts.
    YcsbD,
    /// YCSB E: 95 % scans of up to 100 keys, 5 % inserts (Cirrus).
    YcsbE,
    /// YCSB F: half reads, half reads that are followed by an update.
    YcsbF,
}

impl Operation {
    /// Returns the operation's name on the command line.
    pub fn name(self) -> String {
        let value = self
            .to_possible_value()
            .expect("invariant: the command line has every operation");
        value.get_name().to_owned()
    }

    /// Whether the operation reads values. If so, they must be stored before the measurement.
    pub(crate) fn reads_values(self) -> bool {
        !matches!(
            self,
            Operation::Put
                | Operation::Call
                | Operation::Transfer
                | Operation::Queue
                | Operation::SqlUpdate
                | Operation::Watch
        )
    }

    /// Whether the operation calls a procedure.
    pub(crate) fn runs_scripts(self) -> bool {
        matches!(
            self,
            Operation::Call | Operation::Transfer | Operation::Cart | Operation::Queue
        )
    }
}

/// One request to the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Put {
        key: Bytes,
        value: Bytes,
    },
    Get {
        key: Bytes,
    },
    Call {
        key: Bytes,
    },
    /// Moves one unit between two different keys.
    Transfer {
        from: Bytes,
        to: Bytes,
    },
    /// Adds an article to a cart.
    AddToCart {
        key: Bytes,
    },
    /// A get, and then a put.
    Modify {
        key: Bytes,
        value: Bytes,
    },
    /// Reads this many pairs, from `key` up to `end`. An empty `end` sets no bound.
    Scan {
        key: Bytes,
        end: Bytes,
        pairs: u64,
    },
    /// Takes a job from the queue, and appends one with this value.
    Cycle {
        value: Bytes,
    },
    /// Adds one to the counter in the shared database.
    SqlUpdate,
}

/// Keys of equal length, so that every request costs the same.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeySpace {
    prefix: &'static str,
    count: u64,
}

/// Number of digits in a key's name: enough for a trillion keys.
const DIGITS: usize = 12;

/// A prime above the largest number of keys, so that multiplying by it shuffles any key space.
const SHUFFLE: u128 = 11_400_714_819_323_198_549;
/// YCSB's constants (Cooper et al., "Benchmarking Cloud Serving Systems with YCSB", 2010).
const ZIPF_EXPONENT: f64 = 0.99;
const SCAN_PAIRS_MAX: u64 = 100;
/// The number of keys that `--op scan` reads.
const SCAN_PAIRS: u64 = 100;

impl KeySpace {
    /// Creates the keys for an operation. Procedures change numbers under separate keys, since they
    /// cannot add to the values that puts store.
    pub(crate) fn new(operation: Operation, count: u64) -> KeySpace {
        let prefix = match operation {
            Operation::Call => "bench/number/",
            Operation::Transfer => "bench/account/",
            Operation::Cart => "bench/cart/",
            _ => "bench/value/",
        };
        KeySpace {
            prefix,
            count: count.clamp(1, 10u64.pow(DIGITS as u32)),
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Maps each index to another, far from that of its neighbours.
    fn shuffled(&self, index: u64) -> u64 {
        (u128::from(index) * SHUFFLE % u128::from(self.count)) as u64
    }

    /// Returns the prefix, followed by the index in decimal with leading zeros.
    pub(crate) fn key(&self, index: u64) -> Bytes {
        let mut digits = [b'0'; DIGITS];
        let mut remaining = index;
        for digit in digits.iter_mut().rev() {
            *digit += (remaining % 10) as u8;
            remaining /= 10;
        }
        let mut key = BytesMut::with_capacity(self.prefix.len() + DIGITS);
        key.put_slice(self.prefix.as_bytes());
        key.put_slice(&digits);
        key.freeze()
    }
}

/// Random values, which cannot be compressed. They are slices of one random block at random
/// offsets, so creating one takes a single random number and no copy.
#[derive(Clone, Debug)]
pub(crate) struct ValuePool {
    block: Bytes,
    value_bytes: usize,
}

/// Number of different values.
const VALUE_OFFSETS: usize = 64 * 1024;

impl ValuePool {
    pub(crate) fn new(value_bytes: usize) -> ValuePool {
        let mut block = vec![0; value_bytes + VALUE_OFFSETS];
        StdRng::seed_from_u64(0).fill_bytes(&mut block);
        ValuePool {
            block: block.into(),
            value_bytes,
        }
    }

    pub(crate) fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    pub(crate) fn value(&self, random: &mut StdRng) -> Bytes {
        let offset = random.random_range(0..VALUE_OFFSETS);
        self.block.slice(offset..offset + self.value_bytes)
    }
}

/// The endless sequence of one client's requests. The same client number always produces the same
/// requests, on every target.
#[derive(Debug)]
pub(crate) struct RequestSource {
    operation: Operation,
    get_percent: u8,
    keys: KeySpace,
    values: ValuePool,
    random: StdRng,
    /// Draws a key's place in the order of popularity, from 1.
    ranks: Zipf<f64>,
    /// This client's number, below `clients`.
    client: u64,
    clients: u64,
    /// Number of keys that this client has inserted. Each client has keys of its own, after those
    /// of the key space.
    inserted: u64,
}

/// The index of a request's key, and whether the request only reads.
struct Access {
    index: u64,
    reads: bool,
}

impl RequestSource {
    pub(crate) fn new(
        operation: Operation,
        get_percent: u8,
        keys: KeySpace,
        values: ValuePool,
        (client, clients): (usize, usize),
    ) -> Self {
        let client = client as u64;
        let clients = clients as u64;
        let random = StdRng::seed_from_u64(client + 1);
        let ranks = Zipf::new(keys.count as f64, ZIPF_EXPONENT)
            .expect("a key space has a key, and the exponent is positive");
        RequestSource {
            operation,
            get_percent,
            keys,
            values,
            random,
            ranks,
            client,
            clients,
            inserted: 0,
        }
    }

    /// Returns the next request. Its key is drawn uniformly from the key space, unless the
    /// operation is one of YCSB's.
    pub(crate) fn next_request(&mut self) -> Request {
        let Access { index, reads } = self.next_access();
        let key = self.keys.key(index);
        let value = self.values.value(&mut self.random);
        match self.operation {
            Operation::Call => Request::Call { key },
            Operation::Transfer => {
                // The distance is neither 0 nor a whole round, so the two keys differ.
                let distance = self.random.random_range(1..self.keys.count);
                let to = self.keys.key((index + distance) % self.keys.count);
                Request::Transfer { from: key, to }
            }
            Operation::Cart => Request::AddToCart { key },
            Operation::Queue => Request::Cycle { value },
            Operation::SqlUpdate => Request::SqlUpdate,
            Operation::Scan => {
                // Without an end, etcd would count all further keys, whatever the limit.
                let pairs = self.scan_pairs();
                let end = self.keys.key(index + pairs);
                Request::Scan { key, end, pairs }
            }
            Operation::YcsbE if reads => {
                // A scan must find all its pairs, so it ends with the stored keys.
                let wanted = self.random.random_range(1..=SCAN_PAIRS_MAX);
                let pairs = wanted.min(self.keys.count - index);
                let end = Bytes::new();
                Request::Scan { key, end, pairs }
            }
            _ if reads => Request::Get { key },
            Operation::YcsbF => Request::Modify { key, value },
            _ => Request::Put { key, value },
        }
    }

    /// Draws the next request's key, and whether the request only reads.
    fn next_access(&mut self) -> Access {
        let percent: u8 = self.random.random_range(0..100);
        let reads = match self.operation {
            Operation::Put
            | Operation::Call
            | Operation::Transfer
            | Operation::Cart
            | Operation::Queue
            | Operation::SqlUpdate
            | Operation::Watch => false,
            Operation::Get | Operation::Scan | Operation::YcsbC => true,
            Operation::Mixed => percent < self.get_percent,
            Operation::YcsbA | Operation::YcsbF => percent < 50,
            Operation::YcsbB | Operation::YcsbD | Operation::YcsbE => percent < 95,
        };
        let index = match self.operation {
            Operation::Put
            | Operation::Get
            | Operation::Mixed
            | Operation::Call
            | Operation::Transfer
            | Operation::Cart
            | Operation::Queue
            | Operation::SqlUpdate
            | Operation::Watch => self.uniform_index(),
            Operation::Scan => {
                let last_start = self.keys.count - self.scan_pairs();
                self.random.random_range(0..=last_start)
            }
            Operation::YcsbD | Operation::YcsbE if !reads => self.new_index(),
            Operation::YcsbD => self.recent_index(),
            Operation::YcsbA
            | Operation::YcsbB
            | Operation::YcsbC
            | Operation::YcsbE
            | Operation::YcsbF => self.popular_index(),
        };
        Access { index, reads }
    }

    fn scan_pairs(&self) -> u64 {
        SCAN_PAIRS.min(self.keys.count)
    }

    fn uniform_index(&mut self) -> u64 {
        self.random.random_range(0..self.keys.count)
    }

    /// Returns a key's place in the order of popularity, from 0.
    fn rank(&mut self) -> u64 {
        (self.random.sample(self.ranks) as u64).clamp(1, self.keys.count) - 1
    }

    /// Draws a key by its popularity. The popular keys are spread over the whole key space.
    fn popular_index(&mut self) -> u64 {
        let rank = self.rank();
        self.keys.shuffled(rank)
    }

    /// Returns the index of this client's `nth` insert. The clients take the indexes after the key
    /// space in turn, so no two of them insert the same key.
    fn inserted_index(&self, nth: u64) -> u64 {
        self.keys.count + nth * self.clients + self.client
    }

    /// Returns the index of a key that does not exist yet, and counts it as inserted.
    fn new_index(&mut self) -> u64 {
        self.inserted += 1;
        self.inserted_index(self.inserted - 1)
    }

    /// Prefers the keys that this client has inserted last, and then those that were stored last.
    fn recent_index(&mut self) -> u64 {
        let rank = self.rank();
        match rank.checked_sub(self.inserted) {
            None => self.inserted_index(self.inserted - 1 - rank),
            Some(older) => self.keys.shuffled(self.keys.count - 1 - older),
        }
    }

    /// Returns the `nth` key to store before any is read, and a value for it. The keys come in no
    /// order, as an application's would.
    pub(crate) fn put_of(&mut self, nth: u64) -> (Bytes, Bytes) {
        let key = self.keys.key(self.keys.shuffled(nth));
        let value = match self.operation {
            Operation::Cart => Bytes::from_static(cart::DOCUMENT.as_bytes()),
            _ => self.values.value(&mut self.random),
        };
        (key, value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn source(operation: Operation, keys: u64, client: usize) -> RequestSource {
        RequestSource::new(
            operation,
            50,
            KeySpace::new(operation, keys),
            ValuePool::new(256),
            (client, 10),
        )
    }

    #[test]
    fn keys_are_distinct_and_of_one_width() {
        let keys = KeySpace::new(Operation::Put, 10_000);
        let all: HashSet<Bytes> = (0..keys.count()).map(|index| keys.key(index)).collect();
        assert_eq!(all.len(), 10_000);
        assert!(
            all.iter()
                .all(|key| key.len() == "bench/value/".len() + DIGITS)
        );
        assert_eq!(keys.key(9_876_543_210), "bench/value/009876543210");
    }

    #[test]
    fn every_key_is_used_about_equally_often() {
        let mut source = source(Operation::Get, 10, 0);
        let mut counts = std::collections::BTreeMap::new();
        for _ in 0..10_000 {
            *counts
                .entry(format!("{:?}", source.next_request()))
                .or_insert(0) += 1;
        }
        assert_eq!(counts.len(), 10);
        assert!(
            counts.values().all(|count| (800..1200).contains(count)),
            "{counts:?}"
        );
    }

    #[test]
    fn a_client_asks_the_same_of_every_target_and_not_what_its_neighbour_asks() {
        let mut first = source(Operation::Mixed, 1000, 7);
        let mut again = source(Operation::Mixed, 1000, 7);
        let mut neighbour = source(Operation::Mixed, 1000, 8);
        let mut same = 0;
        let mut different = 0;
        for _ in 0..100 {
            let request = first.next_request();
            same += usize::from(request == again.next_request());
            different += usize::from(request != neighbour.next_request());
        }
        assert_eq!(same, 100);
        assert!(different > 90, "{different}");
    }

    #[test]
    fn values_have_the_size_asked_for_and_do_not_compress() {
        for value_bytes in [0, 1, 256, 100_000] {
            let mut random = StdRng::seed_from_u64(1);
            assert_eq!(
                ValuePool::new(value_bytes).value(&mut random).len(),
                value_bytes
            );
        }
        let value = ValuePool::new(100_000).value(&mut StdRng::seed_from_u64(1));
        let distinct: HashSet<&[u8]> = value.chunks(4).collect();
        assert!(
            distinct.len() > 24_000,
            "four-byte words hardly ever repeat: {}",
            distinct.len()
        );
    }

    #[test]
    fn ycsb_prefers_few_keys_and_reads_only_what_was_stored() {
        for (operation, writes_percent) in [
            (Operation::YcsbA, 50),
            (Operation::YcsbB, 5),
            (Operation::YcsbD, 5),
            (Operation::YcsbE, 5),
            (Operation::YcsbF, 50),
        ] {
            let mut source = source(operation, 1000, 3);
            let mut stored: HashSet<Bytes> = (0..1000).map(|nth| source.put_of(nth).0).collect();
            assert_eq!(stored.len(), 1000);
            let mut writes = 0_usize;
            let mut reads = std::collections::BTreeMap::<Bytes, usize>::new();
            for _ in 0..10_000 {
                match source.next_request() {
                    Request::Get { key } | Request::Scan { key, .. } => {
                        assert!(stored.contains(&key), "{operation:?} reads {key:?}");
                        *reads.entry(key).or_default() += 1;
                    }
                    Request::Put { key, .. } | Request::Modify { key, .. } => {
                        writes += 1;
                        assert_eq!(
                            stored.insert(key),
                            matches!(operation, Operation::YcsbD | Operation::YcsbE)
                        );
                    }
                    other => panic!("{other:?}"),
                }
            }
            assert!(
                writes.abs_diff(100 * writes_percent) < 150,
                "{operation:?}: {writes}"
            );
            // Of 1,000 Zipfian keys, the first gets 13 % of the requests. In D, that is another key
            // after each insert.
            let hottest_percent = 100 * reads.values().max().unwrap_or(&0) / (10_000 - writes);
            assert_eq!(
                (11..15).contains(&hottest_percent),
                operation != Operation::YcsbD,
                "{operation:?}: {hottest_percent}"
            );
        }
    }

    #[test]
    fn the_range_of_a_scan_holds_exactly_the_pairs_that_it_expects() {
        for count in [1, 99, 100, 101, 500] {
            let keys = KeySpace::new(Operation::Scan, count);
            let stored: Vec<Bytes> = (0..count).map(|index| keys.key(index)).collect();
            let mut source = source(Operation::Scan, count, 0);
            for _ in 0..100 {
                let Request::Scan { key, end, pairs } = source.next_request() else {
                    panic!("not a scan");
                };
                let range = key..end;
                let held = stored.iter().filter(|key| range.contains(*key)).count();
                assert_eq!(pairs, count.min(100));
                assert_eq!(held as u64, pairs, "{range:?}");
            }
        }
    }

    #[test]
    fn transfers_between_two_users_go_both_ways() {
        let mut source = source(Operation::Transfer, 2, 0);
        let keys = KeySpace::new(Operation::Transfer, 2);
        let requests: Vec<Request> = (0..100).map(|_| source.next_request()).collect();
        let count = |from, to| {
            let transfer = Request::Transfer {
                from: keys.key(from),
                to: keys.key(to),
            };
            requests
                .iter()
                .filter(|request| **request == transfer)
                .count()
        };
        assert!(
            count(0, 1) + count(1, 0) == 100 && (30..70).contains(&count(0, 1)),
            "{requests:?}"
        );
    }

    #[test]
    fn a_mix_holds_the_share_of_gets_that_was_asked_for() {
        let keys = KeySpace::new(Operation::Mixed, 100);
        let mut source = RequestSource::new(Operation::Mixed, 90, keys, ValuePool::new(8), (0, 1));
        let gets = (0..10_000)
            .filter(|_| matches!(source.next_request(), Request::Get { .. }))
            .count();
        assert!((8_800..9_200).contains(&gets), "{gets}");
    }
}
