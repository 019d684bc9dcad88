//! What requests for keys and values promise.

mod a_pipeline_keeps_the_order_of_each_shard;
mod a_request_id_makes_a_write_happen_once;
mod a_scan_merges_shards_in_key_order;
mod a_user_is_found_whole;
mod a_value_expires_on_time;
mod every_interface_gives_the_same_results;
mod writes_of_one_request_are_atomic;
