"""A node stays within its container's memory, however much data it has."""

import json
import unittest

from container import CIRRUS, Container, new_volume
from host import Network, new_directory, run, say, until

KEYS, VALUE_BYTES = 1_000_000, 2_000

# 64 pipelines have a quarter as many requests in flight as the only shard's mailbox holds, or four times as many.
PIPELINES = ["--op", "put", "--mode", "pipeline", "--window", "16"]
FLOOD = ["--op", "put", "--mode", "pipeline", "--window", "256"]


class Memory(unittest.TestCase):
    def test_a_node_with_512_mb_survives_the_benchmark_on_2_gb(self):
        volume = new_volume("/var/lib/cirrus")
        mounts = [(volume, "/var/lib/cirrus", False)]
        node = Container(Network(), new_directory() / "log", mounts=mounts, memory_bytes=512_000_000)
        self.addCleanup(node.stop, "KILL")
        until("the node is healthy", node.is_healthy)
        bench = [CIRRUS, "bench", "kv", "--keys", KEYS, "--value-bytes", VALUE_BYTES, "--seconds", 20, "-o", "json"]
        bench += ["--endpoints", f"{node.network.address}:7100", "--credentials", volume / "data/admin"]
        for options in [["--op", "mixed"], PIPELINES, FLOOD, ["--op", "ycsb-e", "--skip-load"]]:
            done = run(*bench, *options, check=False)
            self.assertIsNone(node.exit_code(), node.log.read_text())
            self.assertEqual(done.returncode, 0, done.stderr)
            # On a slow machine, some requests are refused or late.
            report = json.loads(done.stdout)
            self.assertLessEqual(set(report["errors"]), {"DEADLINE_EXCEEDED", "OUTCOME_UNKNOWN", "MAILBOX_FULL"}, done.stdout)
            self.assertGreater(report["operations"], 0, done.stdout)
            # The flood replaces each refused request at once, so its number of errors only shows how quickly the node refuses.
            if options != FLOOD:
                self.assertLess(sum(error["count"] for error in report["errors"].values()), report["operations"], done.stdout)
            kinds = node.statistics()["memory"]["raw"]
            say(f"after {' '.join(options)}, the node has {kinds.get('anon', kinds.get('rss')) >> 20} MiB besides cached files")
        self.assertTrue(node.is_healthy())
