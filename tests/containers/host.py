"""The machine on which the containers run: a bridge, a name server, and ways to run programs and to wait.

scripts/ci/check-containers runs this in namespaces of its own, so importing it may change the network and /etc/resolv.conf.
"""

import itertools
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
ADDRESS = "10.77.0.1"
PATIENCE_S = 240

# Functions that return a name's address, or None.
resolvers = []
_numbers = itertools.count(2)


def run(*command, check=True, stdin="", env=None):
    """Runs a program, and returns it with its output."""
    done = subprocess.run(list(map(str, command)), input=stdin, env=env, capture_output=True, text=True, check=False, timeout=3600)
    assert done.returncode == 0 or not check, f"{command} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done


def until(what, condition):
    """Waits until a function returns something true, and returns that."""
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.2)
    return result


def say(text):
    print(f"\n    {time.strftime('%T')} {text}", end=" ", file=sys.stderr, flush=True)


def new_directory():
    directory = Path(tempfile.mkdtemp())
    directory.chmod(0o755)
    return directory


class Network:
    """A network namespace on the bridge. No address is used twice, and nobody answers at that of a closed one."""

    def __init__(self):
        number = next(_numbers)
        self.name, self.address = f"net{number}", f"10.77.{number // 250}.{number % 250 + 2}"
        self.path = f"/run/netns/{self.name}"
        outside = f"netns add {self.name}\nlink add {self.name} up master bridge0 type veth peer name eth0 netns {self.name}\n"
        run("ip", "-batch", "-", stdin=outside)
        run("ip", "-netns", self.name, "-batch", "-", stdin=f"address add {self.address}/16 dev eth0\nlink set eth0 up\nlink set lo up\n")

    def close(self):
        run("ip", "-batch", "-", stdin=f"link delete {self.name}\nnetns delete {self.name}\n")


def _serve_names(server):
    """Answers DNS queries for IPv4 addresses (RFC 1035), so that the image's own resolver is tested."""
    while True:
        query, client = server.recvfrom(512)
        labels, end = [], 12
        while query[end]:
            labels.append(query[end + 1 : end + 1 + query[end]].decode())
            end += query[end] + 1
        address = next(filter(None, (resolve(".".join(labels)) for resolve in resolvers)), None)
        wants_ipv4 = query[end + 1 : end + 3] == b"\0\1"
        answer = b"\xc0\x0c\0\1\0\1\0\0\0\5\0\4" + socket.inet_aton(address) if address and wants_ipv4 else b""
        header = query[:2] + bytes([0x81, 0x80 if address else 0x83, 0, 1, 0, bool(answer), 0, 0, 0, 0])
        server.sendto(header + query[12 : end + 5] + answer, client)


assert os.getpid() == 1, "run this with scripts/ci/check-containers"
RESOLV_CONF = new_directory() / "resolv.conf"
RESOLV_CONF.write_text(f"nameserver {ADDRESS}\n")
run("mount", "--bind", RESOLV_CONF, "/etc/resolv.conf")
Path("/run/netns").mkdir(exist_ok=True)
run("mount", "-t", "tmpfs", "none", "/run/netns")
_bridge = f"link add bridge0 address 02:00:00:00:00:01 up type bridge\naddress add {ADDRESS}/16 dev bridge0\n"
run("ip", "-batch", "-", stdin=f"link set lo up\n{_bridge}route add default dev bridge0\n")
_server = socket.socket(type=socket.SOCK_DGRAM)
_server.bind((ADDRESS, 53))
threading.Thread(target=_serve_names, args=[_server], daemon=True).start()
for _name in [name for name in os.environ if name.lower().endswith("_proxy")]:
    del os.environ[_name]
