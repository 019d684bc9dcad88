//! Watches the speed of this node's disk and processor, and finds the nodes that are too slow to
//! lead.
//!
//! Each node judges only itself (`slowness`), and reports the verdict in its pings. So all nodes
//! agree about who is slow, and a slow leader hands over without asking anybody.
//!
//! A slow node keeps its replicas: a slow follower does little harm, and copying its data would
//! load the healthy nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_proto::internal::v1 as pb;
use cirrus_storage::NodeLog;
use metrics::Unit;
use tokio::time::Instant;

use crate::health::processor::{self, ProcessorSample};
use crate::health::slowness::Slowness;
use crate::timing::Timing;
use crate::transport::peers::Peers;

/// A disk whose fsyncs take no longer than this is never slow.
const SYNC_LATENCY_FLOOR: Duration = Duration::from_millis(100);
/// The same for the delay of a node's timers. Those of an idle node are about a millisecond late.
const PROCESSOR_DELAY_FLOOR: Duration = Duration::from_millis(5);
/// A disk that seems slow is probed after it has been idle for this many measurements.
const IDLE_ROUNDS_MAX: u32 = 3;

/// What a node has found out about its own speed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeSpeed {
    /// How long work that is due waits until it runs, on average.
    pub processor_delay: Duration,
    /// Whether the node's fsyncs take much longer than those of its peers, or did so recently.
    pub is_disk_slow: bool,
    /// Whether the node is starved of processor time, or was so recently.
    pub is_processor_slow: bool,
}

impl NodeSpeed {
    fn is_slow(&self) -> bool {
        self.is_disk_slow || self.is_processor_slow
    }
}

impl From<pb::Speed> for NodeSpeed {
    fn from(speed: pb::Speed) -> NodeSpeed {
        NodeSpeed {
            processor_delay: Duration::from_micros(speed.processor_delay_us),
            is_disk_slow: speed.disk_slow,
            is_processor_slow: speed.processor_slow,
        }
    }
}

impl From<NodeSpeed> for pb::Speed {
    fn from(speed: NodeSpeed) -> pb::Speed {
        pb::Speed {
            processor_delay_us: speed.processor_delay.as_micros() as u64,
            disk_slow: speed.is_disk_slow,
            processor_slow: speed.is_processor_slow,
        }
    }
}

/// The speed of each running node, including this one; `None` if it has reported none yet.
pub(crate) type Speeds = BTreeMap<u64, Option<NodeSpeed>>;

/// Returns the nodes that should lead no shard because they are slow.
pub(crate) fn too_slow_to_lead(speeds: &Speeds) -> BTreeSet<u64> {
    let mut slow = BTreeSet::new();
    for (&node_id, speed) in speeds {
        if speed.is_some_and(|speed| speed.is_slow()) {
            slow.insert(node_id);
        }
    }

    // If most nodes are slow, every quorum has one of them, and the rest would get all the load.
    if slow.len() * 2 > speeds.len() {
        return BTreeSet::new();
    }
    slow
}

/// Measures and judges this node about once a second, until its log is gone.
pub(crate) async fn watch_speed(log: Weak<NodeLog>, peers: Arc<Peers>, timing: Timing) {
    describe_metrics();
    record_metrics(NodeSpeed::default());

    let mut watch = SpeedWatch::new(peers);
    loop {
        let sample = ProcessorSample::take().await;
        match log.upgrade() {
            Some(log) => watch.judge_disk(&log),
            None => return,
        }
        if timing.avoids_slow_nodes {
            watch.judge_processor(sample).await;
        }

        watch.publish(NodeSpeed {
            processor_delay: sample.delay,
            is_disk_slow: timing.avoids_slow_nodes && watch.disk.is_slow(),
            is_processor_slow: watch.processor.is_slow(),
        });
    }
}

/// The verdicts on this node's disk and processor.
struct SpeedWatch {
    peers: Arc<Peers>,
    disk: Slowness,
    processor: Slowness,
    /// The number of the log's last record, as of the last measurement.
    last_record: u64,
    /// For how many measurements in a row the log has had nothing to write.
    idle_rounds: u32,
}

impl SpeedWatch {
    fn new(peers: Arc<Peers>) -> SpeedWatch {
        let now = Instant::now();
        SpeedWatch {
            peers,
            disk: Slowness::new(SYNC_LATENCY_FLOOR, now),
            processor: Slowness::new(PROCESSOR_DELAY_FLOOR, now),
            last_record: 0,
            idle_rounds: 0,
        }
    }

    fn judge_disk(&mut self, log: &NodeLog) {
        let last_record = log.last_record();
        let is_idle = last_record == self.last_record && log.waits_for().is_zero();
        self.last_record = last_record;

        // The latency of an idle log is old, and is no evidence for or against its disk.
        if is_idle {
            self.probe_idle_disk(log);
            return;
        }
        self.idle_rounds = 0;

        // A latency of zero is one that is not known.
        let mut others = Vec::new();
        for disk in self.peers.disks().into_values() {
            if !disk.sync_latency.is_zero() {
                others.push(disk.sync_latency);
            }
        }

        let now = Instant::now();
        self.disk.observe(log.sync_latency(), &others, now);
        if self.disk.has_passed_probation(now) {
            self.disk.recover(now);
        }
    }

    /// Now and then makes a disk that seems slow write, so that it can show that it has recovered.
    fn probe_idle_disk(&mut self, log: &NodeLog) {
        self.idle_rounds = self.idle_rounds.saturating_add(1);
        let seems_slow = self.disk.is_slow() || log.sync_latency() > SYNC_LATENCY_FLOOR;
        if seems_slow && self.idle_rounds >= IDLE_ROUNDS_MAX {
            // A log that has failed is reported elsewhere.
            let _ = log.probe();
        }
    }

    async fn judge_processor(&mut self, sample: ProcessorSample) {
        // A peer's delay counts even if its own load causes it: it would be no quicker as a leader.
        let mut speeds = self.peers.speeds();
        speeds.remove(&self.peers.own().node_id);
        let others: Vec<Duration> = speeds
            .into_values()
            .flatten()
            .map(|speed| speed.processor_delay)
            .collect();

        self.processor
            .observe(sample.starvation(), &others, Instant::now());
        if !self.processor.has_passed_probation(Instant::now()) {
            return;
        }

        if processor::passes_probe().await {
            self.processor.recover(Instant::now());
        } else {
            self.processor.begin_probation(Instant::now());
        }
    }

    /// Makes the verdict known to this node's groups, to its peers, and to its operator.
    fn publish(&self, speed: NodeSpeed) {
        let before = self.peers.own_speed();
        self.peers.set_own_speed(speed);
        record_metrics(speed);

        log_change("disk", before.is_disk_slow, speed.is_disk_slow);
        log_change(
            "processor",
            before.is_processor_slow,
            speed.is_processor_slow,
        );
    }
}

fn log_change(resource: &str, was_slow: bool, is_slow: bool) {
    if is_slow && !was_slow {
        tracing::warn!(
            resource,
            "this node is much slower than its peers; check its disk and CPU"
        );
    } else if was_slow && !is_slow {
        tracing::info!(resource, "this node is no longer slow");
    }
}

fn describe_metrics() {
    metrics::describe_gauge!(
        "cirrus_processor_delay_seconds",
        Unit::Seconds,
        "Average time that work waits for a CPU. The delay is about a millisecond on an idle node."
    );
    metrics::describe_gauge!(
        "cirrus_node_slow",
        "1 while the node's `disk` or `processor` is much slower than on the other nodes, and \
         otherwise 0. Label: `resource`."
    );
}

fn record_metrics(speed: NodeSpeed) {
    metrics::gauge!("cirrus_processor_delay_seconds").set(speed.processor_delay.as_secs_f64());
    metrics::gauge!("cirrus_node_slow", "resource" => "disk").set(u8::from(speed.is_disk_slow));
    metrics::gauge!("cirrus_node_slow", "resource" => "processor")
        .set(u8::from(speed.is_processor_slow));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_minority_is_too_slow_to_lead() {
        let well = Some(NodeSpeed::default());
        let slow_disk = Some(NodeSpeed {
            is_disk_slow: true,
            ..NodeSpeed::default()
        });
        let starved = Some(NodeSpeed {
            is_processor_slow: true,
            ..NodeSpeed::default()
        });
        let too_slow = |speeds: &[Option<NodeSpeed>]| {
            let by_id = (1..).zip(speeds.iter().copied()).collect();
            Vec::from_iter(too_slow_to_lead(&by_id))
        };

        assert_eq!(too_slow(&[well, slow_disk, well]), [2]);
        assert_eq!(too_slow(&[starved, well]), [1]);
        assert_eq!(too_slow(&[starved, well, well, well, slow_disk]), [1, 5]);
        assert!(too_slow(&[starved, slow_disk, well]).is_empty());
        assert!(too_slow(&[starved]).is_empty());
        assert_eq!(too_slow(&[starved, well, None]), [1]);
    }
}
