//! Feature levels, which hold back new behaviour until all nodes of a cluster support it.

/// The level of version 0.1.
pub const FIRST: u32 = 1;
/// The level of version 0.2. The catalog has a layout, replicas move, followers replace a dead
/// leader early, and the history can be archived, followed and restored.
pub const LAYOUT: u32 = 2;
/// The level of version 0.3. A request may use any shards, and there are timers and messages.
pub const TRANSACTIONS: u32 = 3;
/// The highest level that this program supports, which is that of version 0.4. Whatever version
/// 0.3 would misread waits for it.
pub const MAX: u32 = 4;
