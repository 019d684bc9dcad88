//! Libraries in Lua: uploads, calls, limits, schedules, timers and messages.

mod a_call_that_crashes_is_quarantined;
mod a_call_without_an_error_commits;
mod a_deployment_is_all_or_nothing;
mod a_dry_run_writes_nothing;
mod a_failed_call_can_be_found;
mod a_failing_canary_is_rolled_back;
mod a_library_is_held_to_its_limits;
mod a_read_only_procedure_runs_on_any_replica;
mod a_schedule_runs_exactly_once;
mod a_shadow_harms_nobody;
mod a_suspended_procedure_holds_nobody_up;
mod activations_hold_across_failovers;
mod an_upload_is_visible_everywhere;
mod any_call_can_be_killed;
mod libraries_are_tested_without_a_server;
mod operators_control_timers;
mod the_recipes_hold;
mod timers_and_messages_take_effect_once;
mod timers_harm_nobody_else;
mod uploads_hold_nobody_up;
mod what_calls_log_is_followed_over_the_cluster;
