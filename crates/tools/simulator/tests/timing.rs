//! The promises about times. `src/timing` has the scenarios and their bounds. Each run needs a
//! process of its own.
#![allow(clippy::unwrap_used)]

use std::process::{Command, Output};

use cirrus_tests::tier::size;

fn simulate(scenario: &str, seed: impl ToString) -> Output {
    Command::new(env!("CARGO_BIN_EXE_cirrus-simulate"))
        .args(["--timing", scenario, "--seed", &seed.to_string()])
        .output()
        .unwrap()
}

/// Runs a scenario with a few seeds. They are always the same: any bound is exceeded if the votes
/// are split often enough.
fn holds(scenario: &str) {
    holds_with_seeds(scenario, size(2, 10));
}

/// Like [`holds`], for a costly scenario that judges a steady load. One run already has many
/// requests, so a second seed adds little to the quick tier.
fn holds_under_load(scenario: &str) {
    holds_with_seeds(scenario, size(1, 10));
}

fn holds_with_seeds(scenario: &str, seeds: u64) {
    for seed in 1..=seeds {
        let output = simulate(scenario, seed);
        let trace = String::from_utf8_lossy(&output.stdout);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success(),
            "{trace}{errors}To repeat it: ./scripts/ci/simulate --timing {scenario} --seed {seed}"
        );
    }
}

#[test]
fn a_killed_leader_is_replaced_without_waiting_for_a_timeout() {
    holds("kill");
}

#[test]
fn a_leader_without_power_is_replaced_within_seconds() {
    holds("power-cut");
}

#[test]
fn nobody_keeps_waiting_for_a_paused_leader() {
    holds("pause");
}

#[test]
fn a_leader_that_is_cut_off_is_replaced_and_refuses_in_time() {
    holds("partition");
}

#[test]
fn a_node_that_stops_hands_over_first_and_writes_barely_pause() {
    holds("rolling-restart");
}

#[test]
fn nothing_planned_aborts_a_short_transaction_or_makes_another_node_unready() {
    holds("planned-changes");
}

#[test]
fn the_only_shard_splits_when_it_is_too_large_and_no_call_notices() {
    holds("growth-in-size");
}

#[test]
fn the_only_shard_splits_when_it_is_busy_unless_that_would_cut_its_calls() {
    holds("growth-in-load");
}

#[test]
fn the_only_shard_splits_for_three_more_nodes_and_no_call_notices() {
    holds("growth-in-nodes");
}

#[test]
fn a_node_that_returns_is_only_ready_once_the_next_one_may_stop() {
    holds("readiness");
}

#[test]
fn a_node_that_stops_answers_every_write_and_lets_transactions_finish() {
    holds("drain");
}

#[test]
fn nothing_is_retried_for_a_client_that_has_disconnected() {
    holds("disconnects");
}

#[test]
fn a_refused_request_id_never_takes_effect() {
    holds("refusals");
}

#[test]
fn keys_behave_like_a_sorted_map_through_splits_and_failovers() {
    holds("sorted-map");
}

#[test]
fn all_nodes_stop_together_without_delay() {
    holds("stop-all");
}

#[test]
fn nodes_that_are_told_to_stop_together_take_turns() {
    holds("stop-lease");
}

#[test]
fn the_last_of_three_nodes_stops_without_delay() {
    holds("stop-last");
}

#[test]
fn a_survivor_says_within_seconds_that_it_is_alone_and_then_refuses_at_once() {
    holds("minority");
}

#[test]
fn idle_shards_sleep_without_elections_and_still_replace_a_silent_leader() {
    holds("idle");
}

#[test]
fn idle_shards_sleep_while_a_node_is_away_and_it_catches_up_by_itself() {
    holds("idle-without-node");
}

#[test]
fn all_nodes_serve_once_stale_names_are_right_again() {
    holds("stale-names");
}

#[test]
fn a_leader_to_which_nobody_can_connect_hands_over_within_five_seconds() {
    holds("unreachable-leader");
}

#[test]
fn an_unreachable_leader_hands_over_even_without_the_catalog() {
    holds("leader-without-catalog");
}

#[test]
fn a_node_that_cannot_connect_is_not_ready_and_gets_no_shards() {
    holds("no-way-out");
}

#[test]
fn all_nodes_serve_despite_a_broken_link_which_the_status_names() {
    holds("broken-link");
}

#[test]
fn requests_go_by_way_of_a_third_node_if_no_leader_is_reached_by_all() {
    holds("broken-links");
}

#[test]
fn between_distant_nodes_a_put_takes_one_round_trip_however_many_there_are() {
    holds("distance");
}

#[test]
fn a_killed_leader_is_replaced_on_slow_disks() {
    holds("slow-disks-kill");
}

#[test]
fn a_silent_leader_is_replaced_on_slow_disks() {
    holds("slow-disks-power-cut");
}

#[test]
fn a_leader_that_stops_is_replaced_on_slow_disks() {
    holds("slow-disks-stop");
}

#[test]
fn sleeping_shards_elect_on_slow_disks_that_nobody_has_measured() {
    holds("slow-disks-asleep");
}

#[test]
fn a_whole_cluster_starts_on_slow_disks() {
    holds("slow-disks-cold-start");
}

#[test]
fn a_new_node_survives_slow_fsyncs_while_it_waits_for_its_cluster() {
    holds("slow-first-start");
}

#[test]
fn a_silent_leader_is_replaced_over_slow_links() {
    holds("slow-links");
}

#[test]
fn a_hand_over_does_not_wait_for_the_old_leaders_slow_disk() {
    holds("slow-leader-stops");
}

#[test]
fn one_slow_disk_does_not_slow_down_the_clients_of_the_other_nodes() {
    holds_under_load("one-slow-disk");
}

#[test]
fn one_starved_node_does_not_slow_down_the_clients_of_the_others() {
    holds_under_load("one-starved-node");
}

#[test]
fn a_node_that_is_slow_again_and_again_gets_no_leaders_back_and_wins_no_election() {
    holds("relapses");
}

#[test]
fn no_leader_moves_if_all_nodes_are_starved() {
    holds("all-starved");
}

#[test]
fn no_waiter_is_overtaken_without_bound_or_holds_up_another_user() {
    holds("contention");
}

#[test]
fn messages_to_other_shards_travel_in_batches_and_arrive_once_and_in_order() {
    holds_under_load("fan-out");
}

#[test]
fn puts_keep_their_rate_of_useful_answers_under_overload() {
    holds_under_load("overload-of-puts");
}

#[test]
fn calls_keep_their_rate_of_useful_answers_under_overload() {
    holds_under_load("overload-of-calls");
}

#[test]
fn transfers_keep_their_rate_of_useful_answers_under_overload() {
    holds_under_load("overload-of-transfers");
}

#[test]
fn our_client_holds_back_a_flood_so_that_nodes_need_not_refuse_it() {
    holds_under_load("overload-of-our-client");
}

#[test]
fn one_users_flood_gets_no_other_user_refused() {
    holds_under_load("flood");
}

#[test]
fn code_that_crashes_costs_one_restart_and_stays_quarantined_until_it_is_lifted() {
    holds("backstop");
}

#[test]
fn top_counts_exactly_and_what_it_kills_has_no_effect() {
    holds("top");
}

#[test]
fn no_request_fails_on_a_damaged_block_while_one_replica_is_intact() {
    holds("damaged-block");
}

#[test]
fn a_slow_node_takes_over_from_damaged_ones_only_if_it_must() {
    holds("damage-beside-slow-node");
}

#[test]
fn a_node_with_a_damaged_catalog_starts_and_is_rebuilt() {
    holds("damaged-catalog");
}

#[test]
fn a_call_that_meets_a_damaged_catalog_can_be_retried() {
    holds("damaged-catalog-under-calls");
}

#[test]
fn a_read_only_token_can_call_through_a_node_with_a_damaged_catalog() {
    holds("damaged-catalog-under-reads");
}

#[test]
fn a_damaged_block_costs_a_schedule_no_tick() {
    holds("damage-under-schedule");
}

#[test]
fn the_scrub_finds_damage_that_nobody_reads() {
    holds("scrub");
}

#[test]
fn a_shard_without_an_intact_replica_serves_what_is_readable_and_warns() {
    holds("all-damaged");
}

#[test]
fn random_procedures_give_the_same_answers_on_one_shard_and_on_eight() {
    holds("same-answers");
}

#[test]
fn the_comparison_of_one_shard_with_eight_notices_other_seeds() {
    let output = simulate("other-seeds", 1);
    let trace = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success(), "{trace}");
    assert!(trace.contains("the answers to request"), "{trace}");
}

#[test]
fn calls_across_shards_settle_and_see_no_stamp_from_their_future() {
    holds("time-across-shards");
}

#[test]
fn calls_that_read_the_time_wait_for_a_clock_that_is_far_ahead_and_others_go_on() {
    holds("time-after-jump");
}

#[test]
fn values_across_shards_expire_by_the_clock_of_their_own() {
    holds("expiry-across-shards");
}

#[test]
fn a_call_across_shards_finishes_beyond_its_budget_and_pays_for_all_runs() {
    holds("budget-across-shards");
}

#[test]
fn calls_that_wait_for_one_user_share_its_lock_and_lose_no_write() {
    holds_under_load("shared-grants");
}

#[test]
fn reads_across_shards_write_no_entries_see_one_moment_and_do_not_starve() {
    holds("reads-across-shards");
}

#[test]
fn whoever_dies_during_a_deploy_no_call_sees_a_part_of_it() {
    holds("interrupted-deploys");
}

#[test]
fn a_leader_with_a_lagging_catalog_runs_no_old_library_on_a_migrated_database() {
    holds("lagging-catalog");
}

#[test]
fn commands_wait_for_a_slow_disk_together_and_let_others_pass() {
    holds("cold-commands");
}

#[test]
fn reads_wait_for_a_slow_disk_together_and_write_no_entries() {
    holds("cold-reads");
}

#[test]
fn a_lent_snapshot_of_the_catalog_is_taken_back_a_minute_after_the_next_one() {
    holds("lent-snapshot");
}

#[test]
fn large_redis_units_stay_atomic_through_crashes_hand_overs_and_a_split() {
    holds("large-units");
}

#[test]
fn large_sql_changes_are_merged_without_loss_beside_calls_from_other_shards() {
    holds("large-sql-changes");
}

#[test]
fn users_are_deleted_whole_during_failovers_and_splits() {
    holds_under_load("users");
}

#[test]
fn shards_go_on_by_themselves_after_all_disks_were_full() {
    holds("full-disks");
}

#[test]
fn old_data_is_migrated_whole_although_nodes_lose_power() {
    holds("migration");
}
