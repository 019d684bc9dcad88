//! Redis commands that exceed a log entry or a reply work on real nodes, and are held to rights,
//! quotas, encryption and a limit on memory.

use std::ops::Range;

use anyhow::{Result, ensure};
use cirrus_redis_commands::Reply;
use cirrus_tests::backups::{files_below, moment};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::call_request;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::redis::{RedisClient, show};
use cirrus_tests::tier::size;
use cirrus_tests::wait::eventually;
use cirrus_tests::writers::Writers;

/// With these, a collection of [`COUNT`] elements needs several log entries, and several replies.
const LOW_LIMITS: &str = "[limits]\nwrite_set_bytes = 65536\ncall_reply_bytes = 65536\n";
const COUNT: usize = 12_000;
/// A collection grows by this many elements at a time.
const STEP: usize = 1000;

/// The elements sort like their numbers.
fn element(number: usize) -> String {
    format!("secret-{number:07}")
}

#[derive(Clone, Copy, Debug)]
enum Type {
    List,
    Hash,
    Set,
    SortedSet,
    Stream,
}

/// The commands for the key `k`.
impl Type {
    fn addition(self, numbers: Range<usize>) -> String {
        let each = |words: fn(usize) -> String| String::from_iter(numbers.map(words));
        match self {
            Type::List => format!("RPUSH k{}", each(|n| format!(" {}", element(n)))),
            Type::Hash => format!("HSET k{}", each(|n| format!(" {} {n}", element(n)))),
            Type::Set => format!("SADD k{}", each(|n| format!(" {}", element(n)))),
            Type::SortedSet => format!("ZADD k{}", each(|n| format!(" {n} {}", element(n)))),
            Type::Stream => each(|n| format!("XADD k {n}-1 f {}\n", element(n))),
        }
    }

    /// Returns one command that removes the elements with the numbers below `end`.
    fn removal(self, end: usize) -> String {
        let names = || Vec::from_iter((0..end).map(element)).join(" ");
        match self {
            Type::List => format!("LTRIM k {end} -1"),
            Type::Hash => format!("HDEL k {}", names()),
            Type::Set => format!("SREM k {}", names()),
            Type::SortedSet => format!("ZREMRANGEBYSCORE k -inf ({end}"),
            Type::Stream => format!("XTRIM k MINID {end}"),
        }
    }

    fn reading(self) -> &'static str {
        match self {
            Type::List => "LRANGE k 0 -1",
            Type::Hash => "HGETALL k",
            Type::Set => "SMEMBERS k",
            Type::SortedSet => "ZRANGE k 0 -1 WITHSCORES",
            Type::Stream => "XRANGE k - +",
        }
    }

    /// Returns an element as [`read`] shows it.
    fn shown(self, number: usize) -> String {
        match self {
            Type::List | Type::Set => element(number),
            Type::Hash | Type::SortedSet => format!("{} {number}", element(number)),
            Type::Stream => format!("[{number}-1 [f {}]]", element(number)),
        }
    }
}

async fn succeed(redis: &mut RedisClient, commands: &str) -> Result<Reply> {
    let reply = redis.call(commands).await?;
    let is_error = matches!(reply, Reply::Error(_));
    ensure!(!is_error, "{commands:.100} gave {reply:?}");
    Ok(reply)
}

async fn build(redis: &mut RedisClient, kind: Type, count: usize) -> Result<()> {
    for start in (0..count).step_by(STEP) {
        succeed(redis, &kind.addition(start..count.min(start + STEP))).await?;
    }
    Ok(())
}

/// Reads all elements with one command. Sorts them if their type has no order.
async fn read(redis: &mut RedisClient, kind: Type) -> Result<Vec<String>> {
    let reply = succeed(redis, kind.reading()).await?;
    let mut elements = Vec::from_iter(reply.elements().iter().map(show));
    if matches!(kind, Type::Hash | Type::SortedSet) {
        elements = elements.chunks(2).map(|pair| pair.join(" ")).collect();
    }
    if matches!(kind, Type::Hash | Type::Set) {
        elements.sort_unstable();
    }
    Ok(elements)
}

async fn check_contents(redis: &mut RedisClient, kind: Type, numbers: Range<usize>) -> Result<()> {
    let elements = read(redis, kind).await?;
    let count = elements.len();
    ensure!(
        count == numbers.len(),
        "{kind:?} has {count} elements for {numbers:?}"
    );
    for (found, number) in elements.into_iter().zip(numbers) {
        ensure!(
            found == kind.shown(number),
            "{kind:?} has {found} for {number}"
        );
    }
    Ok(())
}

async fn large_commands(cluster: &TestCluster) -> Result<f64> {
    let mut sum = 0.0;
    for node_id in cluster.node_ids() {
        sum += cluster
            .metric(node_id, "cirrus_redis_large_commands_total")
            .await?;
    }
    Ok(sum)
}

/// Does some work, and fails unless one of its commands was large.
async fn as_large<T>(cluster: &TestCluster, work: impl Future<Output = Result<T>>) -> Result<T> {
    let before = large_commands(cluster).await?;
    let output = work.await?;
    ensure!(
        large_commands(cluster).await? > before,
        "no command was large"
    );
    Ok(output)
}

fn one_shard(nodes: u64, config: &str) -> ClusterOptions {
    ClusterOptions {
        nodes,
        shards: 1,
        config: config.to_owned(),
        ..Default::default()
    }
}

async fn read_trim_and_delete_through_a_follower(kind: Type) -> TestResult {
    let count = size(COUNT, 1_000_000);
    let cluster = TestCluster::start(one_shard(3, size(LOW_LIMITS, ""))).await?;
    cluster.wait_spread().await?;
    let follower = cluster.leader_of_shard(1).await? % 3 + 1;
    let mut redis = cluster.redis(follower).await?;

    build(&mut redis, kind, count).await?;
    as_large(&cluster, check_contents(&mut redis, kind, 0..count)).await?;

    succeed(&mut redis, &kind.removal(count / 2)).await?;
    check_contents(&mut redis, kind, count / 2..count).await?;

    redis.expect("DEL k", "1").await?;
    redis.expect("EXISTS k", "0").await?;
    cluster.identical_replicas(vec![1]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_list_is_read_trimmed_and_deleted() -> TestResult {
    read_trim_and_delete_through_a_follower(Type::List).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_hash_is_read_trimmed_and_deleted() -> TestResult {
    read_trim_and_delete_through_a_follower(Type::Hash).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_set_is_read_trimmed_and_deleted() -> TestResult {
    read_trim_and_delete_through_a_follower(Type::Set).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_sorted_set_is_read_trimmed_and_deleted() -> TestResult {
    read_trim_and_delete_through_a_follower(Type::SortedSet).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_stream_is_read_trimmed_and_deleted() -> TestResult {
    read_trim_and_delete_through_a_follower(Type::Stream).await
}

/// Starts writers that append their numbers to the list `k`, half of them through a procedure
/// that is called for `user`.
async fn start_appending(cluster: &TestCluster, user: &'static str) -> Result<Writers> {
    let address = cluster.redis_address(1)?;
    let client = cluster.client(true).await?;
    let source = "function push(_, number) redis.call('RPUSH', '{db0}k', number) return 'ok' end";
    client.admin().upload_library("queue", source).await?;

    Ok(Writers::start(6, move |writer, number| {
        let client = client.clone();
        async move {
            if writer.is_multiple_of(2) {
                let mut redis = RedisClient::connect(address).await?;
                succeed(&mut redis, &format!("RPUSH k {number}")).await?;
            } else {
                let request = call_request("queue.push", user, &[number.to_string().as_str()]);
                client.raw().send(request).await?;
            }
            Ok(())
        }
    }))
}

async fn change_beside_writers(procedures_user: &'static str) -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        nodes: size(1, 3),
        config: LOW_LIMITS.to_owned(),
        ..Default::default()
    })
    .await?;
    let mut redis = cluster.redis(1).await?;
    build(&mut redis, Type::List, COUNT).await?;
    let writers = start_appending(&cluster, procedures_user).await?;

    // It writes all pages anew, so it would drop whatever was appended since its snapshot.
    let script = "redis.call('COPY', 'k', 'copy') redis.call('RENAME', 'copy', 'k') \
                  return redis.call('LPOP', 'k')";
    let named_keys = ["2 k copy", "1 copy", "0"].repeat(size(4, 20));
    for (number, keys) in named_keys.iter().enumerate() {
        writers.wait_for(6).await?;
        let change = format!("EVAL \"{script}\" {keys}");
        as_large(&cluster, redis.expect(&change, &element(number))).await?;
    }
    let made = writers.end().await?;

    let elements = read(&mut redis, Type::List).await?;
    let (old, appended) = elements.split_at(COUNT - named_keys.len());
    assert!(
        old.iter()
            .cloned()
            .eq((named_keys.len()..COUNT).map(element))
    );
    let parsed = appended.iter().map(|number| number.parse::<i64>());
    let mut numbers = parsed.collect::<Result<Vec<_>, _>>()?;
    numbers.sort_unstable();
    assert_eq!(numbers, made.numbers_of(|_| true));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_of_its_key_lose_nothing_and_do_not_starve_a_large_change() -> TestResult {
    change_beside_writers("db0").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_from_another_shard_do_not_starve_a_large_change() -> TestResult {
    // This user and `db0` are in different halves of the slots.
    change_beside_writers("db2").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_at_its_quota_can_make_a_large_removal_but_no_large_copy() -> TestResult {
    let cluster = TestCluster::secure(1, 1, LOW_LIMITS).await?;
    let cirrus = cluster.command_line();
    let token = cirrus.token(&[]).await?;
    let mut redis = cluster.redis(1).await?;
    redis.expect(&format!("AUTH {token}"), "OK").await?;

    // Only the writes of a user who has a quota are counted at once.
    cirrus
        .succeeds(&["quota", "set", "db0", "--bytes", "100MB"])
        .await?;
    build(&mut redis, Type::Set, COUNT).await?;
    cirrus
        .succeeds(&["quota", "set", "db0", "--bytes", "50KB"])
        .await?;
    let refusal = "-OOM STORAGE_QUOTA_EXCEEDED…";
    let growth = format!("APPEND filler {}", "x".repeat(10_000));
    eventually("the user is at its quota", async || {
        redis.expect(&growth, refusal).await
    })
    .await?;

    as_large(&cluster, redis.expect("COPY k copy", refusal)).await?;
    redis.expect("EXISTS copy", "0").await?;

    let removal = Type::Set.removal(COUNT / 2);
    as_large(&cluster, succeed(&mut redis, &removal)).await?;
    Ok(check_contents(&mut redis, Type::Set, COUNT / 2..COUNT).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_script_needs_the_right_to_each_key_that_it_uses() -> TestResult {
    let cluster = TestCluster::secure(1, 1, LOW_LIMITS).await?;
    let rules = [
        "allow read,write prefix={db0}k",
        "allow read prefix={db0}shared",
        "allow call procedure=redis.eval",
    ];
    let token = cluster.account("narrow", &rules).await?;
    let mut redis = cluster.redis(1).await?;
    redis.expect(&format!("AUTH {token}"), "OK").await?;
    build(&mut redis, Type::List, COUNT).await?;

    // The copy makes the script large before it comes to the other key.
    let script = "redis.call('COPY', 'k', 'k2') return redis.pcall(unpack(ARGV))";
    for forbidden in ["GET hidden", "SET shared v", "RENAME k2 shared"] {
        let command = format!("EVAL \"{script}\" 1 k {forbidden}");
        as_large(&cluster, redis.expect(&command, "-NOPERM…")).await?;
        redis.expect("EXISTS k2 shared", "0").await?;
    }

    let allowed = format!("EVAL \"{script}\" 1 k GET shared");
    as_large(&cluster, redis.expect(&allowed, "nil")).await?;
    Ok(redis.expect("LLEN k2", &COUNT.to_string()).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_change_is_encrypted_and_a_restore_reaches_both_sides_of_it() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        encrypted: true,
        ..one_shard(1, LOW_LIMITS)
    })
    .await?;
    cluster.begin_archive().await?;
    let cirrus = cluster.command_line();
    let mut redis = cluster.redis(1).await?;
    build(&mut redis, Type::Hash, COUNT).await?;

    // This stages a new set of pages and changes an old one. Its stored reply has an element.
    let removal = Type::Hash.removal(COUNT / 2);
    let change = format!("MULTI\nCOPY k copy\n{removal}\nHRANDFIELD k\nEXEC");
    let before = moment().await?.to_string();
    as_large(&cluster, succeed(&mut redis, &change)).await?;
    let after = moment().await?.to_string();

    cirrus
        .succeeds(&["restore-user", "db0", "--at", &before])
        .await?;
    check_contents(&mut redis, Type::Hash, 0..COUNT).await?;
    redis.expect("EXISTS copy", "0").await?;

    cirrus
        .succeeds(&["restore-user", "db0", "--at", &after])
        .await?;
    check_contents(&mut redis, Type::Hash, COUNT / 2..COUNT).await?;
    redis.expect("RENAME copy k", "OK").await?;
    check_contents(&mut redis, Type::Hash, 0..COUNT).await?;

    for file in files_below(cluster.directory()?)? {
        // The node may have deleted the file since.
        let bytes = std::fs::read(&file).unwrap_or_default();
        let plain_text = memchr::memmem::find(&bytes, b"secret-");
        assert_eq!(plain_text, None, "{}", file.display());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_above_the_limit_on_memory_is_told_so_and_changes_nothing() -> TestResult {
    const LIMIT: &str = "8000000";
    let config = format!("{LOW_LIMITS}redis_memory_bytes = {LIMIT}\n");
    let cluster = TestCluster::start(one_shard(1, &config)).await?;
    let mut redis = cluster.redis(1).await?;
    build(&mut redis, Type::List, COUNT).await?;

    let many_writes = String::from_iter((0..100).map(|n| format!("COPY k copy{n}\n")));
    // A list that the transaction has changed cannot be streamed.
    let many_replies = "LRANGE k 0 -1\n".repeat(100);
    for commands in [many_writes, many_replies] {
        let transaction = format!("MULTI\nLPOP k\n{commands}EXEC");
        let error = show(&redis.call(&transaction).await?);
        for expected in ["RESULT_TOO_LARGE", "limits.redis_memory_bytes", LIMIT] {
            assert!(error.contains(expected), "{error:.300}");
        }
        redis.expect("DBSIZE", "1").await?;
        check_contents(&mut redis, Type::List, 0..COUNT).await?;
    }

    // The refusals have left no lock behind.
    Ok(as_large(&cluster, redis.expect("COPY k copy", "1")).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_reply_leaves_no_request_that_holds_up_a_stop() -> TestResult {
    let mut cluster = TestCluster::start(one_shard(1, LOW_LIMITS)).await?;
    let mut redis = cluster.redis(1).await?;
    build(&mut redis, Type::List, COUNT).await?;
    as_large(&cluster, read(&mut redis, Type::List)).await?;
    drop(redis);

    cluster.stop(1).await?;
    let log = cluster.log_of(1)?;
    assert!(!log.contains("requests or their responses"), "{log}");
    Ok(())
}

/// A large script's heap may take 16 MB, and all large commands together 64 MB.
const LOW_MEMORY: &str = "[limits]\nredis_memory_bytes = 32000000\ncall_memory_bytes = 4000000\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quick_script_gets_the_large_heap_and_is_told_its_limit() -> TestResult {
    let cluster = TestCluster::start(one_shard(1, LOW_MEMORY)).await?;
    let mut redis = cluster.redis(1).await?;
    let allocate = |bytes: usize| format!("EVAL \"return #string.rep('x', {bytes})\" 0");
    redis.expect(&allocate(5_000_000), "5000000").await?;
    for catching in [
        "pcall(string.rep",
        "xpcall(string.rep, type",
        "coroutine.resume(coroutine.create(string.rep)",
    ] {
        let script = format!("EVAL \"return #select(2, {catching}, 'x', 5000000))\" 0");
        redis.expect(&script, "5000000").await?;
    }

    let error = show(&redis.call(&allocate(20_000_000)).await?);
    for expected in ["heap", "limits.redis_memory_bytes", "16000000"] {
        assert!(error.contains(expected), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_replies_make_room_for_others_unless_their_command_has_written() -> TestResult {
    let cluster = TestCluster::start(one_shard(1, LOW_MEMORY)).await?;
    let read = |megabytes| format!("MGET{}", " k".repeat(megabytes));
    let connect = async |database: u32| {
        let mut redis = cluster.redis(1).await?;
        succeed(
            &mut redis,
            &format!("SELECT {database}\nSETRANGE k 999999 x"),
        )
        .await?;
        anyhow::Ok(redis)
    };

    // The writer has the oldest and the largest reply.
    let mut writer = connect(0).await?;
    succeed(&mut writer, &format!("MULTI\nINCR runs\n{}", read(14))).await?;
    writer.send("EXEC").await?;
    let mut observer = cluster.redis(1).await?;
    eventually("the writer has run", async || {
        observer.expect("GET runs", "1").await
    })
    .await?;

    // The second reader only has room once another reply is gone.
    let mut readers = [connect(1).await?, connect(2).await?];
    for reader in &mut readers {
        reader.send(&read(13)).await?;
    }
    eventually("a reply is evicted", async || {
        let log = cluster.log_of(1)?;
        anyhow::ensure!(log.contains("dropped a large Redis reply"), "{log}");
        Ok(())
    })
    .await?;

    assert!(show(&writer.read().await?).len() > 14_000_000);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_reply_ends_when_the_right_to_any_of_its_keys_does() -> TestResult {
    let cluster = TestCluster::secure(1, 1, "").await?;
    let lasting_rule = "allow read,write prefix={db0}runs";
    let rules = [lasting_rule, "allow read,write prefix={db0}k"];
    let login = format!("AUTH {}", cluster.account("narrow", &rules).await?);
    let mut redis = cluster.redis(1).await?;
    succeed(&mut redis, &format!("{login}\nSETRANGE k 999999 x")).await?;

    // The sockets' buffers hold much less than this.
    let read = format!("MGET{}", " k".repeat(60));
    let mut reader = cluster.redis(1).await?;
    succeed(&mut reader, &format!("{login}\nMULTI\nINCR runs\n{read}")).await?;
    reader.send("EXEC").await?;
    eventually("the command has run", async || {
        redis.expect("GET runs", "1").await
    })
    .await?;

    let cirrus = cluster.command_line();
    cirrus
        .succeeds(&["role", "set", "narrow", lasting_rule])
        .await?;
    assert!(reader.read().await.is_err());
    Ok(())
}

/// A pop that has committed, and whose client has not begun to read the reply.
struct UnreadPop {
    cluster: TestCluster,
    /// The node that has run it. The client is connected to another one.
    holder: u64,
    redis: RedisClient,
}

impl UnreadPop {
    async fn start() -> Result<UnreadPop> {
        let config = "[limits]\nanswer_idle_ms = 600000\n";
        let cluster = TestCluster::start(one_shard(3, config)).await?;
        cluster.wait_spread().await?;
        let holder = cluster.leader_of_shard(1).await?;
        let mut redis = cluster.redis(holder % 3 + 1).await?;
        build(&mut redis, Type::List, STEP).await?;
        succeed(&mut redis, "SETRANGE padding 999999 x").await?;

        // The padding exceeds the sockets' buffers. The range needs the holder's snapshot.
        let padding = format!("MGET{}", " padding".repeat(12));
        let commands = format!("MULTI\n{padding}\nLRANGE k 0 -1\nLPOP k {STEP}");
        succeed(&mut redis, &commands).await?;
        redis.send("EXEC").await?;

        let mut observer = cluster.redis(holder).await?;
        eventually("the pop has committed", async || {
            observer.expect("EXISTS k", "0").await
        })
        .await?;
        Ok(UnreadPop {
            cluster,
            holder,
            redis,
        })
    }

    async fn check_reply(&mut self) -> TestResult {
        let reply = self.redis.read().await?;
        assert_eq!(reply.elements().len(), 3);
        for list in &reply.elements()[1..] {
            let elements = list.elements().iter().map(show);
            assert!(elements.eq((0..STEP).map(element)));
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_reply_outlives_a_hand_over_and_the_move_of_its_replica() -> TestResult {
    let mut pop = UnreadPop::start().await?;
    pop.cluster.add_node(4, &[]).await?;
    let holder = pop.holder.to_string();
    pop.cluster.change(&["drain", &holder]).await?;
    pop.check_reply().await?;

    let replica = pop.cluster.data_directory(pop.holder)?.join("shards/1");
    eventually("the replica is deleted", async || {
        ensure!(!replica.exists());
        Ok(())
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_reply_outlives_a_leader_that_hangs_and_is_replaced() -> TestResult {
    let mut pop = UnreadPop::start().await?;
    pop.cluster.pause(pop.holder)?;
    pop.cluster.next_leader_of_shard(1, pop.holder).await?;
    pop.cluster.resume(pop.holder)?;
    pop.check_reply().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_reply_outlives_a_split() -> TestResult {
    let mut pop = UnreadPop::start().await?;
    pop.cluster.change(&["split", "--to", "4"]).await?;
    pop.check_reply().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_waits_until_its_large_reply_is_read() -> TestResult {
    let mut pop = UnreadPop::start().await?;
    pop.cluster.begin_stop(pop.holder)?;
    eventually("the node has handed over its shards", async || {
        let log = pop.cluster.log_of(pop.holder)?;
        ensure!(log.contains("until large Redis replies are read"), "{log}");
        Ok(())
    })
    .await?;

    pop.check_reply().await?;
    assert!(pop.cluster.wait_gone(pop.holder).await?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timer_that_waits_for_a_large_command_fires_afterwards() -> TestResult {
    let cluster = TestCluster::start(one_shard(1, LOW_LIMITS)).await?;
    let client = cluster.client(true).await?;
    let source = "function ring() redis.call('INCR', '{db0}runs') end
        function arm() timer.set('t', now(), 'clock.ring') return 'ok' end";
    client.admin().upload_library("clock", source).await?;
    let mut redis = cluster.redis(1).await?;
    build(&mut redis, Type::List, COUNT).await?;

    // The copy makes the script large, and the loop keeps its keys locked while the timer is due.
    let script = "redis.call('COPY', 'k', 'copy') redis.call('INCR', 'runs') \
                  for i = 1, 5e7 do end return 'done'";
    let command = format!("EVAL \"{script}\" 3 k copy runs");
    let before = large_commands(&cluster).await?;
    redis.send(&command).await?;
    eventually("the script has begun", async || {
        ensure!(large_commands(&cluster).await? > before);
        Ok(())
    })
    .await?;
    let arming = call_request("clock.arm", "db0", &[]);
    client.raw().send(arming).await?;

    assert_eq!(show(&redis.read().await?), "done");
    eventually("the timer has fired", async || {
        redis.expect("GET runs", "2").await
    })
    .await?;
    Ok(())
}
