"""Helm installs the chart, and Kubernetes runs it through everything that happens to a StatefulSet, while clients count."""

import base64
import json
import threading
import time
import unittest

import cirrus
import host
from control_plane import ControlPlane
from host import REPOSITORY, new_directory, run, say
from kubelet import Kubelet
from protocols import check_only_credentials_open_both_ports

CHART = REPOSITORY / "scripts/release/packaging/chart"
SERVICE = "cirrus.shop.svc.cluster.local"
VALUES = {
    "requireZones": True,
    "config": {"shards": 4, "limits": {"value_bytes": 4194304}},
    "monitoring": {"serviceMonitor": True, "alerts": True},
    "backup": {"url": "/backups/first", "every": "1h"},
    "volumes": [{"name": "backups", "persistentVolumeClaim": {"claimName": "backups"}}],
    "volumeMounts": [{"name": "backups", "mountPath": "/backups"}],
}


class Load:
    """Clients that know only the service, and each count up a key of their own. An answer shows at once if a write was lost or repeated."""

    def __init__(self, **credentials):
        self.client = cirrus.connect(f"{SERVICE}:7100", **credentials)
        self.counts, self.failures, self.slowest_s, self._runs = {f"counter-{number}": 0 for number in range(16)}, [], 0, True
        self._threads = [threading.Thread(target=self._count, args=[key], daemon=True) for key in self.counts]
        for thread in self._threads:
            thread.start()

    def _count(self, key):
        while self._runs:
            began = time.monotonic()
            try:
                total, read = self.client.incr(key), int(self.client.get(key))
                assert total == read == self.counts[key] + 1, f"{key} was {self.counts[key]}, and now is {total} and {read}"
            except Exception as error:  # The test fails with this at its next wait.
                self.failures.append(f"{time.strftime('%T')} {error!r}")
                return
            self.counts[key], self.slowest_s = total, max(self.slowest_s, time.monotonic() - began)
            time.sleep(0.05)

    def stop(self):
        self._runs = False
        for thread in self._threads:
            thread.join()


class Chart(unittest.TestCase):
    def setUp(self):
        self.plane = ControlPlane("shop")
        self.addCleanup(self.plane.stop)
        self.kubelet, self.load = Kubelet(self.plane), None
        self.addCleanup(self.kubelet.stop)
        # The Prometheus Operator's kinds, without their schemas.
        for kind in ["ServiceMonitor", "PrometheusRule"]:
            plural, schema = f"{kind.lower()}s", {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
            spec = {"group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural}}
            spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
            definition = {"metadata": {"name": f"{plural}.monitoring.coreos.com"}, "spec": spec}
            self.plane.request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
        self.plane.request("POST", "persistentvolumeclaims", {"metadata": {"name": "backups"}, "spec": claim})

    def until(self, what, condition):
        def checked():
            self.assertEqual(self.kubelet.warnings + (self.load.failures if self.load else []), [])
            return condition()

        return host.until(what, checked)

    def helm(self, settings, check=True, wait=True):
        values = new_directory() / "values.json"
        values.write_text(json.dumps(VALUES))
        flags = ["--values", values, "--set", settings, "--timeout", f"{host.PATIENCE_S}s", *["--wait"] * wait]
        done = run("helm", "upgrade", "--install", "cirrus", CHART, *flags, check=check)
        self.assertNotIn("PodSecurity", done.stderr)
        return done

    def cirrus(self, *arguments):
        """Runs a command as `kubectl exec` would."""
        return self.kubelet.pods["cirrus-1"].container.execute("cirrus", *arguments).stdout

    def log(self, pod):
        return "".join(log.read_text() for log in self.kubelet.logs.glob(f"{pod}.log"))

    def settle(self, node_ids):
        """Waits until the cluster has exactly these nodes with their shares, and nothing is wrong."""

        def pods_are_ready():
            pods = [pod for pod in list(self.kubelet.pods.values()) if "hostname" in pod.spec]
            return len(pods) == len(node_ids) and all(pod.is_ready and not pod.deleted.is_set() for pod in pods)

        def is_settled():
            status = json.loads(self.cirrus("status", "-o", "json"))
            has_shares = [node["node_id"] for node in status["nodes"] if node["replicas"]] == node_ids
            # The machine's disk is not the chart's concern.
            warnings = [warning for warning in status["warnings"] if "disk" not in warning]
            return has_shares and len(status["nodes"]) == len(node_ids) and not warnings and status

        self.until("the pods are ready", pods_are_ready)
        status = self.until(f"the nodes are {node_ids}", is_settled)
        self.assertEqual({node["zone"] for node in status["nodes"]}, {"a", "b", "c"})
        if self.load:
            self.load_goes_on()

    def load_goes_on(self):
        counts = dict(self.load.counts)
        self.until("every client goes on", lambda: all(self.load.counts[key] > count + 20 for key, count in counts.items()))

    def lose_volumes(self, *names):
        pods = [self.kubelet.pods[name] for name in names]
        for pod in pods:
            pod.cut_power()
        run("kubectl", "delete", "--wait=false", *(f"pvc/data-{name}" for name in names), *(f"pod/{name}" for name in names))
        self.until("there are new pods", lambda: all(self.kubelet.pods.get(pod.name, pod) is not pod for pod in pods))

    def test_no_request_fails_and_nothing_is_lost(self):
        try:
            self.install()
            self.replace_each_pod()
            self.scale_with_helm()
            self.scale_with_kubectl()
            self.replace_the_secret_and_lose_a_volume()
            self.update_while_a_node_is_down()
            self.install_again()
            self.lose_everything_and_restore()
        except BaseException:
            for log in sorted(self.kubelet.logs.iterdir()):
                say("\n".join([log.name, *log.read_text().splitlines()[-30:]]))
            say(run("kubectl", "get", "pods,pvc,jobs", check=False).stdout)
            raise

    def install(self):
        say("install")
        self.helm("replicas=3")
        self.settle([1, 2, 3])
        self.until("the Job is done", lambda: "The setup is complete" in self.log("cirrus-setup-*"))
        self.assertNotIn("ca.key", self.plane.request("GET", "secrets/cirrus-admin")["data"])
        authority = new_directory() / "ca.crt"
        authority.write_text(self.plane.request("GET", "configmaps/cirrus-ca")["data"]["ca.crt"])
        self.cirrus("role", "set", "shop", "allow read,write")
        self.cirrus("account", "set", "shop", "--roles", "shop")
        token = self.cirrus("token", "create", "--account", "shop").strip()
        # Unlike Cirrus's own clients, curl checks the service's name.
        url = f"https://{SERVICE}:7180/v1/keys/greeting"
        run("curl", "--fail-with-body", "--cacert", authority, "--oauth2-bearer", token, "-X", "PUT", "--data-binary", "hello", url)
        self.load = Load(credentials=authority, token=token)
        self.addCleanup(self.load.stop)

    def replace_each_pod(self):
        say("each pod gets a new address")
        for name in ["cirrus-0", "cirrus-1", "cirrus-2"]:
            run("kubectl", "delete", "pod", name)
            self.settle([1, 2, 3])
        say("all pods are deleted at once")
        earlier = [pod for pod in self.kubelet.pods.values() if "hostname" in pod.spec]
        self.plane.request("DELETE", "pods?labelSelector=app.kubernetes.io/component=node")
        self.until("all have stopped", lambda: self.count_stopped(earlier) == 3)
        self.settle([1, 2, 3])

    def count_stopped(self, pods):
        running = [pod for pod in list(self.kubelet.pods.values()) if "hostname" in pod.spec and pod.container]
        self.assertGreaterEqual(sum(pod.container.exit_code() is None for pod in running), 2, "two nodes are down")
        return sum(pod.container.exit_code() is not None for pod in pods)

    def scale_with_helm(self):
        say("3, 5, 3 with Helm")
        first = dict(self.kubelet.pods)
        self.helm("replicas=5")
        self.settle([1, 2, 3, 4, 5])
        self.assertNotEqual(self.helm("replicas=1", check=False).returncode, 0)
        self.assertIn("too few for 3 replicas", self.log("cirrus-pre-upgrade-*"))
        self.assertNotEqual(self.helm("replicas=5,config.log.formt=json", check=False).returncode, 0)
        self.assertIn("formt", self.log("cirrus-pre-upgrade-*"))
        self.settle([1, 2, 3, 4, 5])
        self.helm("replicas=3")
        self.settle([1, 2, 3])
        self.assertIs(self.kubelet.pods["cirrus-0"], first["cirrus-0"], "a pod was restarted")

    def scale_with_kubectl(self):
        say("3, 5, 3 with kubectl, on the removed nodes' volumes")
        run("kubectl", "scale", "statefulset/cirrus", "--replicas=5")
        self.settle([1, 2, 3, 104, 105])
        run("kubectl", "scale", "statefulset/cirrus", "--replicas=3")
        self.settle([1, 2, 3])
        run("kubectl", "scale", "statefulset/cirrus", "--replicas=2")
        self.until("the pod refuses to go", lambda: "would have 2 replicas instead of 3" in self.log("cirrus-2"))
        run("kubectl", "scale", "statefulset/cirrus", "--replicas=3")
        self.settle([1, 2, 3])

    def replace_the_secret_and_lose_a_volume(self):
        say("the Secret is revoked and lost, and then a volume")
        self.cirrus("account", "revoke", "admin")
        self.assertNotEqual(self.helm("replicas=3", check=False).returncode, 0)
        self.assertIn("cirrus kubernetes credentials", self.log("cirrus-pre-upgrade-*"))
        run("kubectl", "delete", "secret", "cirrus-admin")
        run("kubectl", "delete", "jobs", "--all")
        run("kubectl", "apply", "-f", "-", stdin=run("helm", "template", "cirrus", CHART, "--no-hooks", "-s", "templates/jobs.yaml").stdout)
        self.until("the Job waits", lambda: "with the Secret cirrus-admin: it does not exist" in self.log("cirrus-setup-*"))
        run("kubectl", "replace", "--force", "-f", "-", stdin=self.cirrus("kubernetes", "credentials", "cirrus"))
        run("kubectl", "delete", "jobs", "--all")
        self.lose_volumes("cirrus-0")
        self.settle([1, 2, 3])

    def update_while_a_node_is_down(self):
        say("a rolling update begins while a node is down")
        self.kubelet.held.add("cirrus-0")
        run("kubectl", "delete", "pod", "cirrus-0")
        last = self.kubelet.pods["cirrus-2"]
        self.helm("image.tag=next,backup.url=/backups/second", wait=False)
        self.until("the last pod waits", lambda: "does not stop yet: node 1 does not answer" in self.log("cirrus-2"))
        self.load_goes_on()
        self.assertIsNone(last.container.exit_code())
        self.kubelet.held.clear()
        run("kubectl", "rollout", "status", "statefulset/cirrus", f"--timeout={host.PATIENCE_S}s")
        self.settle([1, 2, 3])
        self.load.stop()
        self.assertEqual(self.load.failures, [])
        say(f"{sum(self.load.counts.values())} increments; the slowest took {self.load.slowest_s:.1f} s with its read")
        self.cirrus("cluster", "verify")
        self.assertIn("/backups/second", self.cirrus("backup", "create"))
        self.assertIn("every 1h", self.cirrus("backup", "status"))
        self.old_client, self.counts, self.load = self.load.client, self.load.counts, None

    def uninstall(self):
        run("helm", "uninstall", "cirrus")
        self.until("the pods are gone", lambda: not self.plane.request("GET", "pods")["items"])

    def install_again(self):
        say("uninstall, and install again")
        self.uninstall()
        self.helm("backup.url=")
        self.settle([1, 2, 3])
        self.assertEqual({key: int(self.old_client.get(key)) for key in self.counts}, self.counts)

    def lose_everything_and_restore(self):
        say("all volumes are lost")
        self.lose_volumes("cirrus-0", "cirrus-1", "cirrus-2")
        for log in self.kubelet.logs.glob("cirrus-setup-*"):
            log.unlink()
        self.helm("image.tag=later,backup.url=", wait=False)
        self.until("the Job has run again", lambda: "The setup is complete" in self.log("cirrus-setup-*"))
        self.until("the pods name the remedy", lambda: all("delete the Secret cirrus-admin" in self.log(f"cirrus-{n}") for n in range(3)))
        self.assertRaises(cirrus.CirrusError, self.old_client.incr, "counter-0")

        self.uninstall()
        run("kubectl", "delete", "secret", "cirrus-admin")
        self.helm("backup.url=")
        self.settle([1, 2, 3])
        self.assertRaises(cirrus.CirrusError, self.old_client.incr, "counter-0")
        self.cirrus("restore", "/backups/second")
        admin = new_directory()
        for name, text in self.plane.request("GET", "secrets/cirrus-admin")["data"].items():
            (admin / name).write_bytes(base64.b64decode(text))
        client = cirrus.connect(f"{SERVICE}:7100", credentials=admin)
        self.assertEqual({key: int(client.get(key)) for key in self.counts}, self.counts)
        check_only_credentials_open_both_ports(SERVICE, SERVICE, admin)
