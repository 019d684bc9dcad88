//! No acknowledged write is lost, whichever replicas fail.

mod a_cluster_begins_with_all_its_replicas;
mod a_damaged_shard_is_filled_again;
mod a_follower_catches_up_while_others_write;
mod a_lagging_follower_returns_by_snapshot;
mod a_minority_refuses;
mod a_paused_leader_wakes_up_deposed;
pub(crate) mod a_stop_loses_nothing;
mod a_survivor_says_that_it_is_alone;
mod a_wiped_node_is_filled_again;
mod counting_is_exact_across_a_failover;
mod every_shard_elects_a_leader;
mod faults_keep_histories_linearizable;
mod idle_shards_sleep;
mod killing_all_nodes_loses_nothing;
mod killing_the_leader_loses_nothing;
mod replicas_are_identical;
mod the_checker_catches_violations;
mod the_log_stays_within_its_bounds;
