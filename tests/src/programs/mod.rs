//! Runs other programs against a cluster: the binary, Python clients, and the commands in the
//! documentation.

pub mod command_line;
pub mod pages;
pub mod python;
