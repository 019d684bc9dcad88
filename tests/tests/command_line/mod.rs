//! What the command line promises to people and programs.

mod commands_find_the_dev_cluster;
mod every_workload_of_the_benchmark_runs;
mod the_command_line_prints_rows_as_they_come;
mod the_command_line_serves_people_and_programs;
mod the_shell_keeps_what_a_script_sets;
mod the_sql_commands_serve_people_and_programs;
