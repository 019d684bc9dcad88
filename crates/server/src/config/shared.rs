//! The settings that should be the same on all nodes. Otherwise, a request would work or fail
//! depending on the node that it reaches.

use std::collections::BTreeMap;

use super::ServerConfig;

impl ServerConfig {
    /// Returns this node's values of these settings, by name.
    pub(crate) fn shared_settings(&self) -> BTreeMap<String, u64> {
        macro_rules! named {
            ($($section:ident: $($key:ident)*;)*) => {
                BTreeMap::from([$($(
                    (
                        concat!(stringify!($section), ".", stringify!($key)).to_owned(),
                        self.$section.$key as u64,
                    ),
                )*)*])
            };
        }
        named! {
            replication: heartbeat_ms election_min_ms election_max_ms;
            limits: key_bytes value_bytes write_set_bytes operations library_bytes call_cpu_ms
                call_memory_bytes call_reply_bytes scan_page_pairs scan_page_bytes mailbox_commands
                session_replies session_idle_ms transaction_read_bytes transaction_runs;
            sql: database_bytes page_bytes user_bytes dbname_bytes statements sql_bytes value_bytes
                cpu_ms upgrade_cpu_ms import_cpu_ms memory_bytes reply_rows reply_bytes
                list_databases;
        }
    }
}
