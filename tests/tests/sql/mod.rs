//! A SQLite database for each user.

mod a_procedure_changes_databases_and_keys_together;
mod a_query_ends_with_its_client;
mod a_small_insert_replicates_little;
mod a_version_can_be_withdrawn;
mod all_databases_are_reached;
mod an_orm_costs_what_execute_does;
mod changes_have_any_size;
mod databases_are_measured;
mod databases_come_and_go_unchanged;
mod databases_survive_their_leaders;
pub(crate) mod double_quotes_name_columns;
mod every_user_has_databases;
mod large_results_stream;
mod moving_in_takes_one_command;
mod open_databases_fit_the_memory;
mod requests_to_databases_are_counted;
mod schemas_reach_every_database;
mod sphivedb_answers_by_the_byte;
mod sphivedb_clients_work_unchanged;
mod the_sql_of_a_cluster_is_sqlites;
mod transactions_span_requests;
