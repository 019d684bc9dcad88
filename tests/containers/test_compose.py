"""Runs the services that `docker-compose config` prints, as `docker compose up` would."""

import json
import shutil
import unittest

import host
from container import CIRRUS, Container, new_volume
from host import REPOSITORY, Network, new_directory, run, until
from protocols import check_only_credentials_open_both_ports

FILE = REPOSITORY / "scripts/release/packaging/compose/compose.yaml"
NODES = ["cirrus-1", "cirrus-2", "cirrus-3"]


class Compose(unittest.TestCase):
    def setUp(self):
        self.services = json.loads(run("docker-compose", "-f", FILE, "config", "--format", "json").stdout)["services"]
        self.volumes, self.running = {}, {}
        host.resolvers.append(lambda name: name in self.running and self.running[name].network.address)
        self.addCleanup(self.down)

    def start(self, name):
        service, mounts = self.services[name], []
        for mount in service["volumes"]:
            volume = self.volumes.setdefault(mount["source"], new_volume(mount["target"]))
            mounts.append((volume, mount["target"], mount.get("read_only", False)))
        self.running[name] = Container(Network(), new_directory() / "log", service["command"], service["environment"], mounts)
        return self.running[name]

    def up(self):
        """Returns the exit code and the output of the last node's hook."""
        self.assertEqual(self.start("certificates").wait(), 0)
        for name in NODES:
            self.start(name)
        last = self.running[NODES[-1]]
        until("the last node runs", lambda: "listening" in last.log.read_text())
        hook = last.execute(*self.services[NODES[-1]]["post_start"][0]["command"], check=False)
        return hook.returncode, hook.stdout + hook.stderr

    def down(self):
        while self.running:
            _, container = self.running.popitem()
            container.stop()
            container.network.close()

    def cirrus(self, *arguments):
        for name in NODES:
            until(f"{name} is healthy", self.running[name].is_healthy)
        return self.running["cirrus-1"].execute("cirrus", *arguments).stdout

    def test_three_nodes_survive_restarts_and_the_loss_of_one_volume_but_never_begin_anew(self):
        code, output = self.up()
        self.assertEqual((code, "Created cluster" in output), (0, True), output)
        self.cirrus("put", "greeting", "hello")
        self.down()

        del self.volumes["data-1"]
        code, output = self.up()
        self.assertEqual((code, "exists already" in output), (0, True), output)
        self.assertEqual(self.cirrus("get", "greeting"), "hello\n")
        self.cirrus("cluster", "verify")

        # Outside, only the published ports lead to the nodes, and not the names that these advertise.
        copy = shutil.copytree(self.volumes["certs"] / "admin", new_directory() / "admin")
        outside = ["unshare", "--mount", "sh", "-c", 'mount --bind /dev/null /etc/resolv.conf && exec "$0" "$@"', CIRRUS]
        outside += ["--credentials", copy, "--endpoints", f"{self.running['cirrus-2'].network.address}:7100"]
        for number in range(8):
            run(*outside, "put", f"key-{number}", "value")
        run(*outside, "bench", "kv", "--op", "get", "--keys", 100, "--seconds", 1)
        for name in NODES:
            service = self.services[name]
            published = {port["target"]: port["host_ip"] for port in service["ports"]}
            self.assertEqual(published, dict.fromkeys([7100, 7180, 6379, 11211], "127.0.0.1"))
            [alias] = service["networks"]["default"]["aliases"]
            check_only_credentials_open_both_ports(self.running[name].network.address, alias, copy)
        self.down()

        self.volumes = {"certs": self.volumes["certs"]}
        code, output = self.up()
        self.assertEqual((code, "was created before" in output), (2, True), output)
