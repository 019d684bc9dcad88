//! A client cannot tell which node it has.

use std::sync::atomic::Ordering::Relaxed;

use anyhow::Result;
use cirrus_redis_commands::names::sha1_hex;
use cirrus_tests::redis::show;

use crate::client::connect;
use crate::memory::Node;

#[tokio::test]
async fn subscribers_count_on_all_nodes_and_with_any_credentials() -> Result<()> {
    let nodes = Node::three();
    let [mut publisher, mut first, mut second] = nodes.each_ref().map(connect);
    let mut ada = connect(&nodes[1]);
    first
        .call("SUBSCRIBE room\nPSUBSCRIBE r*\nSSUBSCRIBE room")
        .await?;
    second
        .call("AUTH other \"\"\nSELECT 3\nSUBSCRIBE room\nPSUBSCRIBE r*")
        .await?;
    ada.call("AUTH ada\nSUBSCRIBE room\nSUBSCRIBE private")
        .await?;

    for (command, reply) in [
        (
            "PUBSUB NUMSUB room private room",
            "[room 2 private 0 room 2]",
        ),
        ("PUBSUB NUMPAT", "1"),
        ("PUBSUB CHANNELS", "[room]"),
        ("PUBSUB SHARDCHANNELS x*", "[]"),
        ("PUBSUB SHARDNUMSUB room", "[room 1]"),
        ("MULTI\nPUBLISH room m\nSPUBLISH room m\nEXEC", "[4 1]"),
        (
            "EVAL \"return redis.call('Publish', 'ro' .. 'om', 'm')\" 0",
            "4",
        ),
        (
            "EVAL \"return redis.call(unpack(ARGV))\" 0 SPUBLISH room m",
            "1",
        ),
        ("AUTH ada\nPUBLISH room m", "1"),
    ] {
        publisher.expect(command, reply).await?;
    }
    Ok(())
}

#[tokio::test]
async fn among_many_channels_a_script_gets_a_true_count_or_none() -> Result<()> {
    let [mut publisher, mut subscriber, _] = Node::three().each_ref().map(connect);
    let subscriptions = (0..3000).map(|number| format!("SUBSCRIBE c{number}\n"));
    subscriber.call(&String::from_iter(subscriptions)).await?;

    let script = "return redis.call('publish', ARGV[1] or 'c1', 'm')";
    publisher
        .expect(&format!("EVAL {script:?} 0 c1"), "1")
        .await?;
    publisher.expect(&format!("EVAL {script:?} 0"), "nil").await
}

#[tokio::test]
async fn pipelines_share_their_questions_and_known_scripts_ask_none() -> Result<()> {
    let [node, ..] = Node::three();
    let mut client = connect(&node);
    client.expect(&"PUBLISH c m\n".repeat(1000), "0").await?;
    let sha1 = show(&client.call("SCRIPT LOAD \"return 7\"").await?);
    client.expect(&format!("EVALSHA {sha1} 0"), "7").await?;
    assert!(node.peer_requests.swap(0, Relaxed) < 50);

    client
        .expect(
            &format!("SET k v\nEVAL \"return 7\" 0\nEVALSHA {sha1} 0"),
            "7",
        )
        .await?;
    assert_eq!(node.peer_requests.load(Relaxed), 0);
    Ok(())
}

#[tokio::test]
async fn a_script_outlives_its_node_until_it_is_flushed_or_erased() -> Result<()> {
    let mut nodes = Node::three();
    let sha1 = sha1_hex(b"return 7");
    let load = "EVAL \"return 7\" 0";
    let run = format!("MULTI\nEVALSHA {sha1} 0\nEXEC");
    let exists = format!("SCRIPT EXISTS {}", sha1.to_uppercase());
    connect(&nodes[0]).expect(load, "7").await?;
    nodes[0].restart();
    nodes[1].restart();

    let [mut first, mut second, mut third] = nodes.each_ref().map(connect);
    first.expect(&run, "[7]").await?;
    second.expect(&exists, "[1]").await?;
    third.expect("SCRIPT FLUSH", "OK").await?;
    first.expect(&run, "[-NOSCRIPT…").await?;

    first.expect(load, "7").await?;
    nodes[0].standing.lock().erasures += 1;
    second.expect(&exists, "[0]").await
}

#[tokio::test]
async fn script_commands_act_in_their_order_within_a_transaction() -> Result<()> {
    let sha1 = sha1_hex(b"return 7");
    let load = "SCRIPT LOAD \"return 7\"";
    let eval = "EVAL \"return 7\" 0";
    let flush = "SCRIPT FLUSH";
    let run: &str = &format!("EVALSHA {sha1} 0");
    let exists: &str = &format!("SCRIPT EXISTS {sha1}");

    for is_large in [false, true] {
        let nodes = Node::three();
        nodes[0].standing.lock().are_all_units_large = is_large;
        let [mut client, mut other, _] = nodes.each_ref().map(connect);
        let mut reference = connect(&Node::new());

        for commands in [
            [run, exists, load, run, exists],
            [run, flush, run, exists, eval],
            [flush, load, "SCRIPT FLUSH nonsense", run, exists],
            [load, exists, flush, run, exists],
            [run, "EVAL \"return 7\" 1", run, eval, run],
        ] {
            let mut replies = Vec::new();
            for command in commands {
                replies.push(show(&reference.call(command).await?));
            }
            let transaction = format!("MULTI\n{}\nEXEC", commands.join("\n"));
            client
                .expect(&transaction, &format!("[{}]", replies.join(" ")))
                .await?;

            let afterwards = show(&reference.call(exists).await?);
            other.expect(exists, &afterwards).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn tokens_share_scripts_only_if_they_have_the_same_rights() -> Result<()> {
    let mut node = Node::new();
    let exists = format!("SCRIPT EXISTS {}", sha1_hex(b"return 7"));
    connect(&node).expect("EVAL \"return 7\" 0", "7").await?;

    node.caller.token_ids = vec![1];
    node.caller.read_only = true;
    connect(&node).expect(&exists, "[0]").await?;
    connect(&node).expect("SCRIPT FLUSH", "OK").await?;

    node.caller.read_only = false;
    connect(&node).expect(&exists, "[1]").await
}

#[tokio::test]
async fn a_user_with_many_credentials_evicts_no_scripts_of_others() -> Result<()> {
    let mut client = connect(&Node::new());
    client.expect("AUTH bob\nEVAL \"return 7\" 0", "7").await?;
    for number in 0..1030 {
        client
            .expect(&format!("AUTH name{number} ada"), "OK")
            .await?;
        client.expect("EVAL \"return 1\" 0", "1").await?;
    }

    let run = format!("AUTH bob\nEVALSHA {} 0", sha1_hex(b"return 7"));
    client.expect(&run, "7").await
}

#[tokio::test]
async fn a_missed_flush_neither_revives_old_scripts_nor_drops_new_ones() -> Result<()> {
    let mut nodes = Node::three();
    let load = "EVAL \"return 7\" 0";
    let exists = format!("SCRIPT EXISTS {}", sha1_hex(b"return 7"));
    connect(&nodes[0]).expect(load, "7").await?;

    nodes[2].set_reachable(false);
    connect(&nodes[0])
        .expect("SCRIPT FLUSH", "-ERR node 2 does not answer…")
        .await?;
    nodes[0].restart();
    nodes[2].set_reachable(true);
    for node in &nodes {
        connect(node).expect(&exists, "[0]").await?;
    }

    nodes[0].restart();
    connect(&nodes[0]).expect(load, "7").await?;
    nodes[0].restart();
    connect(&nodes[1]).expect(&exists, "[1]").await?;
    connect(&nodes[0]).expect("SCRIPT FLUSH", "OK").await?;
    connect(&nodes[1]).expect(&exists, "[0]").await
}

#[tokio::test]
async fn a_script_exists_as_soon_as_it_has_compiled_and_only_then() -> Result<()> {
    let mut client = connect(&Node::new());
    for (source, reply) in [
        ("return 1", "1"),
        ("return redis.error_reply('MY error')", "-MY error"),
        ("return (", "-NOSCRIPT…"),
        ("#!js\nreturn", "-NOSCRIPT…"),
        ("#!lua x\nreturn", "-NOSCRIPT…"),
        ("#!lua flags=x\nreturn", "-NOSCRIPT…"),
    ] {
        let sha1 = sha1_hex(source.as_bytes());
        for load in [
            format!("SCRIPT LOAD {source:?}"),
            format!("EVAL {source:?} 0"),
        ] {
            client
                .expect(&format!("SCRIPT FLUSH\n{load}\nEVALSHA {sha1} 0"), reply)
                .await?;
        }
    }

    let sha1 = sha1_hex(b"return 2");
    let transaction = format!("MULTI\nSCRIPT LOAD \"return 2\"\nEVALSHA {sha1} 0\nEXEC");
    client.expect(&transaction, &format!("[{sha1} 2]")).await
}

#[tokio::test]
async fn clients_of_other_nodes_are_listed_unblocked_and_killed() -> Result<()> {
    let [mut admin, mut worker, mut ada] = Node::three().each_ref().map(connect);
    let id = show(&worker.call("CLIENT SETNAME worker\nCLIENT ID").await?);
    assert_ne!(id, show(&admin.call("CLIENT ID").await?));
    worker.send("BLPOP jobs 0").await?;
    admin.await_blocked(1).await?;
    assert!(show(&admin.call("CLIENT LIST").await?).contains("name=worker"));

    ada.expect(&format!("AUTH ada\nCLIENT KILL ID {id}"), "0")
        .await?;
    ada.await_blocked(0).await?;

    admin.expect(&format!("CLIENT UNBLOCK {id}"), "1").await?;
    worker.expect("", "nil").await?;
    admin.expect(&format!("CLIENT KILL ID {id}"), "1").await?;
    assert_eq!(
        worker.read().await.unwrap_err().to_string(),
        "the connection is closed"
    );
    Ok(())
}

#[tokio::test]
async fn the_last_config_set_holds_on_all_nodes() -> Result<()> {
    let mut nodes = Node::three();
    let name = "list-compress-depth";
    for (node, value) in nodes.iter_mut().zip([9, 5]) {
        connect(node)
            .expect(&format!("CONFIG SET {name} {value}"), "OK")
            .await?;
        node.restart();
    }
    connect(&nodes[1])
        .expect(&format!("CONFIG GET {name}"), &format!("[{name} 5]"))
        .await
}

#[tokio::test(start_paused = true)]
async fn info_does_not_show_which_node_has_restarted() -> Result<()> {
    let mut nodes = Node::three();
    tokio::time::advance(std::time::Duration::from_secs(86_400)).await;
    nodes[0].restart();

    for node in &nodes {
        let info = show(&connect(node).call("INFO server").await?);
        assert!(info.contains("uptime_in_days:1\r"), "{info}");
    }
    Ok(())
}

#[tokio::test]
async fn a_setting_for_streams_has_its_effect_on_all_nodes_or_is_refused() -> Result<()> {
    let [mut admin, mut writer, _] = Node::three().each_ref().map(connect);
    writer.call(&"XADD s * f v\n".repeat(30)).await?;
    writer.expect("XTRIM s MAXLEN ~ 5", "0").await?;

    admin
        .expect("CONFIG SET stream-node-max-entries 10", "OK")
        .await?;
    writer.expect("XTRIM s MAXLEN ~ 5", "20").await?;

    for setting in ["stream-node-max-entries -1", "stream-node-max-bytes 100"] {
        admin
            .expect(&format!("CONFIG SET {setting}"), "-ERR CONFIG SET failed…")
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_scripts_of_a_transaction_reach_the_other_nodes_together() -> Result<()> {
    let [mut node, other, _] = Node::three();
    let loads =
        String::from_iter((0..20).map(|number| format!("SCRIPT LOAD \"return {number}\"\n")));
    connect(&node).call(&format!("MULTI\n{loads}EXEC")).await?;
    assert_eq!(node.peer_requests.load(Relaxed), 1);

    node.restart();
    let run = format!("EVALSHA {} 0", sha1_hex(b"return 19"));
    connect(&other).expect(&run, "19").await
}

#[tokio::test]
async fn a_change_that_a_node_has_missed_is_not_acknowledged() -> Result<()> {
    let nodes = Node::three();
    let [mut admin, mut worker, _] = nodes.each_ref().map(connect);
    for (command, reply) in [
        ("SCRIPT FLUSH", "OK"),
        ("CONFIG SET stream-node-max-entries 10", "OK"),
        ("CLIENT KILL TYPE pubsub", "0"),
        ("CLIENT KILL ID 1", "0"),
    ] {
        nodes[2].set_reachable(false);
        admin
            .expect(command, "-ERR node 2 does not answer…")
            .await?;
        nodes[2].set_reachable(true);
        admin.expect(command, reply).await?;
    }

    // These cannot concern the missing node.
    nodes[2].set_reachable(false);
    let id = show(&worker.call("CLIENT ID").await?);
    admin.expect(&format!("CLIENT KILL ID {id}"), "1").await?;
    admin.expect("CONFIG SET appendonly yes", "OK").await
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_fetches_the_settings_once_before_it_trims() -> Result<()> {
    let [mut node, other, _] = Node::three();
    connect(&other)
        .expect("CONFIG SET stream-node-max-entries 10", "OK")
        .await?;

    for (trim, length) in [
        ("XTRIM s MAXLEN ~ 5", "10"),
        ("MULTI\nXADD s MAXLEN ~ 5 * f v\nEXEC", "11"),
        (
            "EVAL \"return redis.call('xtrim', KEYS[1], 'maxlen', '~', 5)\" 1 s",
            "10",
        ),
    ] {
        node.restart();
        node.peer_requests.store(0, Relaxed);
        let mut client = connect(&node);
        client.call("DEL s").await?;
        client.call(&"XADD s * f v\n".repeat(30)).await?;
        assert_eq!(node.peer_requests.load(Relaxed), 0);

        client.call(trim).await?;
        client.expect("XLEN s", length).await?;

        node.peer_requests.store(0, Relaxed);
        client.call(trim).await?;
        assert_eq!(node.peer_requests.load(Relaxed), 0);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_missing_node_fails_no_trim_and_is_asked_again() -> Result<()> {
    let mut nodes = Node::three();
    connect(&nodes[2])
        .expect("CONFIG SET stream-node-max-entries 10", "OK")
        .await?;
    nodes[0].restart();
    nodes[1].restart();
    nodes[2].set_reachable(false);

    let mut client = connect(&nodes[0]);
    client.call(&"XADD s * f v\n".repeat(30)).await?;
    client.expect("XTRIM s MAXLEN ~ 5", "0").await?;

    nodes[2].set_reachable(true);
    tokio::time::advance(std::time::Duration::from_secs(1)).await;
    client.expect("XTRIM s MAXLEN ~ 5", "20").await
}

#[tokio::test]
async fn oversized_questions_reach_no_other_node() -> Result<()> {
    let [node, ..] = Node::three();
    let mut client = connect(&node);
    let numsub = format!("PUBSUB NUMSUB{}", " c".repeat(10_001));
    client.expect(&numsub, "-ERR TOO_MANY_OPERATIONS…").await?;
    let publish = format!("PUBLISH {} m", "c".repeat(1025));
    client.expect(&publish, "-ERR KEY_TOO_LARGE…").await?;
    assert_eq!(node.peer_requests.load(Relaxed), 0);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn costly_patterns_are_refused_and_publishers_keep_their_counts() -> Result<()> {
    let nodes = Node::three();
    let tail = "b".repeat(1000);
    let patterns = String::from_iter((0..8).map(|number| format!("PSUBSCRIBE {number}*{tail}\n")));
    let one_more = format!("PSUBSCRIBE 8*{tail}");
    let refusal = "-ERR TOO_MANY_OPERATIONS…";

    // Two callers use up their own limits, and with that the one for all.
    let [mut first, mut second, mut third] = [&nodes[0]; 3].map(connect);
    second.call("AUTH second \"\"").await?;
    third.call("AUTH third \"\"").await?;
    for subscriber in [&mut first, &mut second] {
        subscriber.expect(&patterns, "[psubscribe…").await?;
        subscriber.expect(&one_more, refusal).await?;
    }
    third.expect(&one_more, refusal).await?;
    first.call(&format!("PUNSUBSCRIBE 0*{tail}")).await?;
    third.expect(&one_more, "[psubscribe…").await?;

    // One request cannot afford all these channels.
    let pipeline = String::from_iter((0..20).map(|number| format!("PUBLISH 1-{number}{tail} m\n")));
    for node in &nodes {
        let mut publisher = connect(node);
        publisher.send(&pipeline).await?;
        for _ in 0..20 {
            publisher.expect("", "2").await?;
        }
    }
    Ok(())
}
