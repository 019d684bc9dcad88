//! A call that loses a lock in a later round begins again, and keeps nothing that it has read under
//! its earlier locks.

use cirrus_tests::outcome::TestResult;
use cirrus_tests::shards::keys_of_shard;

use super::setup::{one_node, request, start};

const CALLS: usize = 100;

const LIBRARY: &str = "
function add_in_two_rounds(home, user, neighbour)
    if kv.get(user) then
        local counter = '{' .. user .. '}counter'
        local count = kv.get(counter)
        kv.get(neighbour)
        kv.put(counter, (tonumber(count) or 0) + 1)
    end
    return 1
end

function add(home, user) return kv.incr('{' .. user .. '}counter') end";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_counter_is_exact_while_its_neighbour_is_contested() -> TestResult {
    let (cluster, client, [ada, bob, eve]) = &start(one_node(), LIBRARY).await?;
    let neighbour = keys_of_shard(&cluster.status().await?, 2, "neighbour", 1).remove(0);
    client.put(bob.clone(), "exists").await?;

    let add = request("add", &[bob], &[bob]);
    let add_from_afar = request("add_in_two_rounds", &[ada], &[bob, &neighbour]);
    let lock_neighbour = request("add", &[eve], &[&neighbour]);
    let clients =
        [&add, &add, &add_from_afar, &lock_neighbour, &lock_neighbour].map(|call| async move {
            for _ in 0..CALLS {
                client.raw().send(call.clone()).await?;
            }
            anyhow::Ok(())
        });
    futures::future::try_join_all(clients).await?;

    assert_eq!(
        client.raw().send(add).await?.result,
        (3 * CALLS + 1).to_string()
    );
    Ok(())
}
