//! Operators change, watch and upgrade a cluster while it serves.

mod a_cluster_begins_with_one_shard;
mod a_cluster_grows_shrinks_and_heals;
mod a_cluster_is_created_once;
mod a_joining_node_lets_commands_wait;
pub(crate) mod a_node_starts_only_on_its_own_data;
mod a_plain_node_grows_into_a_cluster;
mod a_shard_requires_no_catalog_that_never_was;
mod a_trace_follows_a_request;
mod alerts_fire_when_clients_fail;
mod an_election_hides_no_change;
mod an_outage_leaves_events;
mod an_unread_log_stops_nothing;
mod an_upgrade_goes_node_by_node;
mod data_of_0_2_keeps_working;
mod debugging_needs_no_quorum;
mod every_remedy_works;
mod forwarded_requests_share_a_stream;
mod metrics_show_the_process_and_its_memory;
mod nodes_know_whom_they_reach;
mod nodes_stop_one_at_a_time;
mod one_command_rolls_the_cluster;
pub(crate) mod operators_see_what_is_wrong;
mod rolling_restarts_go_unnoticed;
mod shards_split_while_they_serve;
mod slow_requests_are_logged;
mod stored_data_opens;
