//! What a process gets from its machine: a disk, connections to other processes, a clock,
//! threads for blocking work, and the seeds of requests.
//!
//! All other crates use these through [`Machine`] and [`threads`], so that the simulator can
//! replace them. A real node uses [`Machine::system`].

pub mod chance;
mod channels;
mod clock;
mod connections;
pub mod cpu_clock;
mod disk;
mod faulty_disk;
mod http2;
mod idle_processors;
pub mod requesters;
mod resolver;
mod resource_limits;
pub mod retry;
mod system_disk;
pub mod tasks;
pub mod tcp;
pub mod threads;

use std::sync::Arc;

pub use clock::SystemClock;
pub use connections::{Connector, DialFn, Socket, Stream};
pub use disk::{Disk, DiskFile, DiskUsage, Entry, Kind, OpenMode};
pub use faulty_disk::FaultyDisk;
pub use http2::{Http2Backpressure, ResetCounter};
pub use idle_processors::IdleProcessors;
pub use resource_limits::{ResourceLimits, processors, resident_bytes};
pub use system_disk::SystemDisk;

/// A machine, as a node sees it.
#[derive(Clone)]
pub struct Machine {
    /// The disk with the node's data.
    pub disk: Arc<dyn Disk>,
    /// Opens connections to other nodes.
    pub connector: Connector,
    /// The machine's clock.
    pub clock: SystemClock,
}

impl Machine {
    /// Returns the machine on which this process runs.
    pub fn system() -> Self {
        Machine {
            disk: Arc::new(SystemDisk),
            connector: Connector::default(),
            clock: SystemClock::default(),
        }
    }
}
