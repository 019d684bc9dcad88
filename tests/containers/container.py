"""Runs the image with runc: as its own user, without privileges, and with a read-only root."""

import json
import os
import subprocess
import uuid
from pathlib import Path

from host import RESOLV_CONF, new_directory, run

ARCHIVE = Path(os.environ["CIRRUS_TEST_IMAGE"])
ROOT = new_directory()
# How long a stop may take once the cluster can spare the node (docs/operations/deploy.md).
STOP_TIMEOUT_S = 60
_RUNC = ["runc", "--root", new_directory()]


def _unpack():
    """Returns the image's settings. Skopeo checks the archive's format and its digests."""
    blobs = new_directory()
    run("skopeo", "--insecure-policy", "copy", f"oci-archive:{ARCHIVE}", f"dir:{blobs}")
    manifest = json.loads((blobs / "manifest.json").read_text())
    for layer in manifest["layers"]:
        run("tar", "--numeric-owner", "-C", ROOT, "-xzpf", blobs / layer["digest"].split(":")[1])
    return json.loads((blobs / manifest["config"]["digest"].split(":")[1]).read_text())["config"]


IMAGE = _unpack()
# The image's binary also runs outside, as a client.
CIRRUS = ROOT / "usr/bin/cirrus"


def new_volume(path):
    """Returns a directory that has the owner of a path in the image, as Docker's volumes do."""
    volume, model = new_directory(), (ROOT / path.lstrip("/")).stat()
    os.chown(volume, model.st_uid, model.st_gid)
    return volume


class Container:
    """A running container. `mounts` has tuples of a directory, its path in the container, and whether it is read-only."""

    def __init__(self, network, log, args=None, env=None, mounts=(), memory_bytes=None, processors=None):
        self.name, self.log, self.network = f"cirrus-{uuid.uuid4()}", log, network
        uid, gid = map(int, IMAGE["User"].split(":"))
        variables = dict(pair.split("=", 1) for pair in IMAGE["Env"]) | (env or {})
        binds = [
            {"source": str(source), "destination": path, "options": ["rbind", "ro" if is_read_only else "rw"]}
            for source, path, is_read_only in [(RESOLV_CONF, "/etc/resolv.conf", True), *mounts]
        ]
        system = [("proc", "/proc", []), ("tmpfs", "/dev", ["mode=755"]), ("sysfs", "/sys", ["ro"]), ("cgroup", "/sys/fs/cgroup", ["ro"])]
        resources = {"memory": {"limit": memory_bytes, "swap": memory_bytes}} if memory_bytes else {}
        resources |= {"cpu": {"quota": int(processors * 100_000), "period": 100_000}} if processors else {}
        spec = {
            "ociVersion": "1.0.2",
            "root": {"path": str(ROOT), "readonly": True},
            "process": {
                "user": {"uid": uid, "gid": gid},
                "args": IMAGE["Entrypoint"] + (args or IMAGE["Cmd"]),
                "env": [f"{name}={value}" for name, value in variables.items()],
                "cwd": IMAGE["WorkingDir"],
                "noNewPrivileges": True,
                "capabilities": {},
            },
            "mounts": [{"type": kind, "source": kind, "destination": path, "options": options} for kind, path, options in system] + binds,
            "linux": {
                "namespaces": [{"type": kind} for kind in ["pid", "mount", "ipc", "cgroup"]] + [{"type": "network", "path": network.path}],
                "cgroupsPath": f"/{self.name}",
                "resources": resources,
            },
        }
        bundle = new_directory()
        (bundle / "config.json").write_text(json.dumps(spec))
        with log.open("a") as file:
            # Like an engine, give the container pipes, which runc makes its user's.
            self._process = subprocess.Popen(
                [*_RUNC, "run", "--bundle", bundle, self.name], stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )

    def exit_code(self):
        """None while it runs."""
        return self._process.poll()

    def wait(self):
        return self._process.wait()

    def execute(self, *command, check=True):
        return run(*_RUNC, "exec", self.name, *command, check=check)

    def is_healthy(self):
        assert self.exit_code() is None, self.log.read_text()
        return self.execute(*IMAGE["Healthcheck"]["Test"][1:], check=False).returncode == 0

    def statistics(self):
        return json.loads(run(*_RUNC, "events", "--stats", self.name).stdout)["data"]

    def stop(self, signal="TERM"):
        """Returns the exit code."""
        while self.exit_code() is None:
            # This fails until the container has started, and after it has ended.
            is_sent = run(*_RUNC, "kill", self.name, signal, check=False).returncode == 0
            # A second signal would end the node's pause for load balancers. It is only needed if the first came before the node
            # had a handler, since a container's first process then ignores it.
            try:
                self._process.wait(STOP_TIMEOUT_S if is_sent else 1)
            except subprocess.TimeoutExpired:
                continue
        return self.exit_code()
