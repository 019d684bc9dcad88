"""The image without arguments is a cluster of one node."""

import shutil
import time
import unittest

from container import ARCHIVE, CIRRUS, IMAGE, Container, new_volume
from host import Network, new_directory, run, say, until
from protocols import check_only_credentials_open_both_ports


class Image(unittest.TestCase):
    def start(self, volume, **options):
        node = Container(Network(), new_directory() / "log", mounts=[(volume, "/var/lib/cirrus", False)], **options)
        self.addCleanup(node.stop, "KILL")
        until("the node is healthy", node.is_healthy)
        return node

    def test_a_key_survives_a_restart_and_strangers_are_refused(self):
        self.assertNotEqual(IMAGE["User"].split(":")[0], "0")
        volume, began = new_volume("/var/lib/cirrus"), time.monotonic()
        node = self.start(volume)
        node.execute("cirrus", "put", "greeting", "hello")
        say(f"the first key took {time.monotonic() - began:.1f} s; the archive has {ARCHIVE.stat().st_size / 1e6:.1f} MB")
        self.assertIn("docker cp NAME:/var/lib/cirrus/data/admin", node.log.read_text())
        self.assertEqual(node.stop(), 0)

        node = self.start(volume)
        self.assertNotIn("docker cp", node.log.read_text())
        address, copy = node.network.address, shutil.copytree(volume / "data/admin", new_directory() / "admin")
        get = [CIRRUS, "get", "greeting", "--endpoints", f"{address}:7100"]
        self.assertEqual(run(*get, "--credentials", copy).stdout, "hello\n")
        # Neither command may depend on the address that the node advertises.
        run(CIRRUS, "audit", "follow", "--since", "1 hour ago", "--until-now", *get[3:], "--credentials", copy)
        run(CIRRUS, "bench", "kv", "--op", "get", "--keys", 100, "--seconds", 1, *get[3:], "--credentials", copy)
        self.assertIn("needs TLS", run(*get, check=False).stderr)
        self.assertIn("UNAUTHENTICATED", run(*get, "--credentials", copy / "ca.crt", check=False).stderr)
        self.assertIn("UNAUTHENTICATED", run("curl", "-s", f"http://{address}:7180/v1/keys/greeting").stdout)
        check_only_credentials_open_both_ports(address, "localhost", copy)

    def test_only_a_variable_opens_the_ports_to_everybody(self):
        node = self.start(new_volume("/var/lib/cirrus"), env={"CIRRUS_INSECURE": "true"})
        run(CIRRUS, "put", "greeting", "hello", "--endpoints", f"{node.network.address}:7100")
        self.assertEqual(node.execute("cirrus", "get", "greeting").stdout, "hello\n")

    def test_caches_and_threads_follow_the_limits(self):
        node = self.start(new_volume("/var/lib/cirrus"), memory_bytes=300 << 20, processors=1)
        self.assertIn("memory_mib=300 threads=1 ", node.log.read_text())
