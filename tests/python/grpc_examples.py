"""Each call of the examples in Go and Java counts exactly once, although a reply is lost, and leaders die, stop and hang.

Usage: grpc_examples.py BINARY DATA_DIRECTORY BASE_PORT LANGUAGE… scripts/ci/test-grpc-examples runs this.
"""

import contextlib
import http.client
import itertools
import json
import os
import select
import shutil
import signal
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time

NODES = (1, 2, 3)
FAULTS = (signal.SIGSTOP, signal.SIGTERM, signal.SIGKILL)
CALLS_PER_FAULT = 250
# The lost reply comes before these faults.
CALLS = CALLS_PER_FAULT * (1 + len(FAULTS))
KEY = "count"
PATIENCE_S = 120
# The nodes must not take the developer's settings or credentials.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("CIRRUS_")}


def eventually(what, condition):
    """Returns the first true result of the condition."""
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.1)
    return result


class Cluster:
    """Three nodes with one data shard."""

    def __init__(self, binary, directory, base_port):
        self.binary = binary
        self.directory = directory
        self.ports = {node: base_port + node for node in NODES}
        self.endpoints = ",".join(f"127.0.0.1:{port}" for port in self.ports.values())
        self.processes = {}

    def start(self, node):
        port = self.ports[node]
        command = [self.binary, "serve", "--node-id", str(node), "--data-dir", f"data-{node}"]
        command += ["--listen", f"127.0.0.1:{port}", "--http-listen", f"127.0.0.1:{port + 80}"]
        command += ["--join", self.endpoints, "--expect", str(len(NODES))]
        with open(f"{self.directory}/node-{node}.log", "ab") as log:
            self.processes[node] = subprocess.Popen(command, cwd=self.directory, env=ENVIRONMENT, stdout=log, stderr=log)

    def kill(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def close(self):
        for node in self.processes:
            self.kill(node)

    def is_ready(self, node):
        assert self.processes[node].poll() is None, f"node {node} has ended"
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.ports[node] + 80, timeout=5)) as connection:
            try:
                connection.request("GET", "/readyz")
                return connection.getresponse().status == 200
            except OSError:
                return False

    def wait_until_ready(self):
        eventually("all nodes are ready", lambda: all(map(self.is_ready, NODES)))

    def output(self, *arguments):
        command = [self.binary, "--endpoints", self.endpoints, *arguments]
        return subprocess.run(command, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True, check=False).stdout.strip()

    def leader(self):
        status = self.output("status", "-o", "json")
        return status and json.loads(status)["shards"][-1]["leader_node_id"]


class LostReply:
    """Selects the first reply with a certain count. Its call has taken effect, so a retry without a request id would count twice."""

    def __init__(self, count):
        result = str(count).encode()
        # The encoding of the field `result` of a CallResponse.
        self.pattern = bytes([0x0A, len(result)]) + result
        self.is_lost = False

    def loses(self, data):
        if self.is_lost or self.pattern not in data:
            return False
        self.is_lost = True
        return True


class Proxy(socketserver.ThreadingTCPServer):
    """Stands between the program and a node, and breaks the connection instead of passing on a reply that is to be lost."""

    daemon_threads = True

    def __init__(self, node_port, lost_reply):
        super().__init__(("127.0.0.1", 0), None)
        self.node_port = node_port
        self.lost_reply = lost_reply
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, client, _address):
        # If either connection breaks, the other one is closed, too.
        with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", self.node_port)) as node:
            peers = {client: node, node: client}
            for connection in peers:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                source = select.select(list(peers), [], [])[0][0]
                data = source.recv(65536)
                if not data or (source is node and self.lost_reply.loses(data)):
                    return
                peers[source].sendall(data)


@contextlib.contextmanager
def running(command):
    """Starts a script, and in the end stops whatever it has started."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as program:
        try:
            yield program
        finally:
            if program.poll() is None:
                os.killpg(program.pid, signal.SIGKILL)


@contextlib.contextmanager
def paused(program):
    """Keeps the program from finishing its calls while the test prepares a fault."""
    os.killpg(program.pid, signal.SIGSTOP)
    yield
    os.killpg(program.pid, signal.SIGCONT)


def expect_counts(program, counts, number):
    for expected in itertools.islice(counts, number):
        answer = program.stdout.readline().strip()
        assert answer == str(expected), f"call {expected} has answered {answer!r}"


def check(language, cluster):
    lost_reply = LostReply(100)
    proxies = [Proxy(port, lost_reply) for port in cluster.ports.values()]
    endpoints = ",".join(f"127.0.0.1:{proxy.server_address[1]}" for proxy in proxies)
    counts = itertools.count(1)

    with running([f"docs/examples/{language}/run", endpoints, KEY, str(CALLS)]) as program:
        expect_counts(program, counts, CALLS_PER_FAULT)
        assert lost_reply.is_lost, "the proxies have not recognised the reply"

        failed = None
        for fault in FAULTS:
            with paused(program):
                if failed:
                    cluster.kill(failed)
                    cluster.start(failed)
                cluster.wait_until_ready()
                failed = eventually("the shard has a leader", cluster.leader)
            cluster.processes[failed].send_signal(fault)

            began = time.monotonic()
            expect_counts(program, counts, CALLS_PER_FAULT)
            print(f"{language}: {CALLS_PER_FAULT} calls in {time.monotonic() - began:.1f} s after {fault.name} to the leader", flush=True)
        assert program.wait() == 0, "the program has failed"

    stored = eventually("the count can be read", lambda: cluster.output("get", KEY))
    assert stored == str(CALLS), f"{CALLS} calls have counted to {stored}"
    print(f"{language}: {CALLS} calls have counted to {stored}", flush=True)


def main(binary, data, base_port, *languages):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    for language in languages:
        directory = tempfile.mkdtemp(prefix="cirrus-grpc-examples.", dir=data)
        print(f"{language}: after a failure, the nodes' logs stay in {directory}", flush=True)
        with contextlib.closing(Cluster(binary, directory, int(base_port))) as cluster:
            for node in NODES:
                cluster.start(node)
            cluster.wait_until_ready()
            check(language, cluster)
        shutil.rmtree(directory)


main(*sys.argv[1:])
