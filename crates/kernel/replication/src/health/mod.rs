//! The condition of the nodes' clocks, disks, processors and links. Nodes report it to each other
//! in their pings.

pub(crate) mod clock;
pub(crate) mod connectivity;
pub(crate) mod contacts;
pub(crate) mod damage_reports;
pub(crate) mod disk_health;
pub(crate) mod disk_reports;
pub(crate) mod disk_space;
mod processor;
mod slowness;
pub(crate) mod speed;
