//! Connects a test to a node in memory.

pub(crate) use cirrus_tests::redis::RedisClient;

use crate::memory::Node;

pub(crate) fn connect(node: &Node) -> RedisClient {
    let (near, far) = tokio::io::duplex(64 << 10);
    node.accept(Box::new(far));
    RedisClient::new(Box::new(near))
}
