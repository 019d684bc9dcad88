//! Requests that use keys and databases of several shards.

mod a_call_seems_to_run_once;
mod a_conflict_loses_no_update;
mod any_keys_change_together;
mod old_scripts_give_what_they_give_on_one_shard;
mod rights_and_quotas_follow_the_data;
mod setup;
