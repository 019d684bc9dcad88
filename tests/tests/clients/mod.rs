//! The clients for Rust and Python, and the HTTP API.

mod a_python_program_counts_through_a_failover;
mod collections_belong_to_their_users;
mod http_conditions_and_ranges_follow_the_standard;
mod job_queues_lose_no_job;
mod keys_and_procedures_over_http;
mod live_queries_stay_current;
mod memcached_clients_use_the_same_keys;
mod pages_can_use_the_whole_api;
mod python_client_by_reflection;
mod redis_clients_keep_their_writes;
mod the_pages_for_clients_are_true;
mod the_python_package_serves_programs;
mod the_rust_client_serves_programs;
