//! Runs other programs against a cluster: the binary, a load balancer, clients in Python and
//! JavaScript, and the commands in the documentation.

pub mod command_line;
pub mod haproxy;
pub mod node_js;
pub mod pages;
pub mod python;
pub mod third_party;
