"""The programs that read these files accept them."""

import re
import unittest

from container import ARCHIVE
from host import REPOSITORY, new_directory, run

PACKAGING = REPOSITORY / "scripts/release/packaging"


class Files(unittest.TestCase):
    def test_the_workflows_are_valid(self):
        run("actionlint", *(REPOSITORY / ".github/workflows").iterdir())

    def test_the_chart_is_valid_and_refuses_mistakes(self):
        run("helm", "lint", "--strict", PACKAGING / "chart", "--set", "monitoring.alerts=true,monitoring.serviceMonitor=true")
        for mistake in ["replicas=2", "replica=5", "backup.url=backups"]:
            self.assertNotEqual(run("helm", "template", PACKAGING / "chart", "--set", mistake, check=False).returncode, 0, mistake)

    def test_every_object_is_in_the_releases_namespace_and_values_may_be_null(self):
        values = "monitoring.alerts=true,monitoring.serviceMonitor=true,podLabels=null,service.hosts=null,config.shards=null"
        rendered = run("helm", "template", PACKAGING / "chart", "--namespace", "shop", "--set", values).stdout
        self.assertEqual(rendered.count('\n  namespace: "shop"'), rendered.count("\nkind: "))
        self.assertNotIn("shards", rendered)

    def test_the_service_has_the_ports_for_redis_and_memcached_unless_they_are_closed(self):
        rendered = run("helm", "template", PACKAGING / "chart").stdout
        for name, port in [("redis", 6379), ("memcached", 11211)]:
            self.assertIn(f"port: {port}, targetPort: {name}", rendered)
            self.assertIn(f"name: {name}, containerPort: {port}", rendered)
            closed = run("helm", "template", PACKAGING / "chart", "--set", f"{name}.enabled=false").stdout
            self.assertNotIn(f"name: {name}", closed)
            self.assertIn(f'CIRRUS_{name.upper()}_LISTEN, value: ""', closed)

    def test_encryption_gives_each_node_a_volume_for_its_key(self):
        plain = run("helm", "template", PACKAGING / "chart").stdout
        encrypted = run("helm", "template", PACKAGING / "chart", "--set", "encryption.enabled=true").stdout
        for part in ["CIRRUS_ENCRYPTION_KEY_DIR, value: /var/lib/cirrus-keys/", "name: keys, mountPath: /var/lib/cirrus-keys ", "name: keys\n"]:
            self.assertIn(part, encrypted)
            self.assertNotIn(part, plain)

    def test_prometheus_reads_the_charts_alerts(self):
        shown = ["--set", "monitoring.alerts=true", "--show-only", "templates/monitoring.yaml", "--namespace", "shop"]
        rules = run("helm", "template", "cirrus", PACKAGING / "chart", *shown).stdout.split("\nspec:\n")[1]
        self.assertEqual(re.findall(r'\bcirrus_\w+\b(?!\{job="shop/cirrus")', rules), [])
        file = new_directory() / "rules.yml"
        file.write_text(rules)
        count = (REPOSITORY / "docs/monitoring/alerts.yml").read_text().count("- alert:")
        self.assertIn(f"{count} rules found", run("promtool", "check", "rules", file).stdout)

    def test_the_compose_file_is_valid_with_its_monitoring(self):
        config = run("docker-compose", "-f", PACKAGING / "compose/compose.yaml", "--profile", "monitoring", "config").stdout
        for source in re.findall(r"source: (/.*)", config):
            self.assertTrue((REPOSITORY / source).is_file(), source)
        run("promtool", "check", "config", "--syntax-only", PACKAGING / "compose/prometheus.yml")

    def test_a_release_gets_its_chart_checksums_and_notes(self):
        version = re.search(r"^## \[(.*?)\] - 2", (REPOSITORY / "CHANGELOG.md").read_text(), re.MULTILINE)[1]
        directory = new_directory()
        (directory / f"cirrus-{version}-linux-x86_64.oci.tar").symlink_to(ARCHIVE)
        self.assertNotEqual(run(PACKAGING / "complete-release", "v9.9.9", "cirrus", directory, check=False).returncode, 0)
        notes = run(PACKAGING / "complete-release", f"v{version}", "registry.example/db", directory).stdout
        self.assertTrue(notes.strip() and "## [" not in notes, notes)
        self.assertIn(f'image: "registry.example/db:{version}"', run("helm", "template", directory / f"cirrus-{version}.tgz").stdout)
        self.assertEqual(len((directory / "SHA256SUMS").read_text().splitlines()), 2)
