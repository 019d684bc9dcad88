//! Backups, restores, recoveries and streams of changes.

mod a_backup_restores_into_any_shape;
mod a_disaster_has_a_way_out;
mod a_new_history_reuses_no_numbers;
mod a_restore_belongs_to_the_cluster;
mod a_restore_keeps_quotas_true;
mod a_restore_of_users_belongs_to_the_cluster;
mod a_restore_pauses_timers;
mod a_restored_user_fits_the_others;
mod a_watcher_sees_each_change_once;
mod any_moment_can_be_restored;
mod backups_go_on_after_a_recovery;
mod backups_survive_accidents;
mod no_transaction_is_cut_in_half;
mod one_user_goes_back_alone;
mod saved_keys_restore_every_backup;
mod the_archive_has_no_gaps;
