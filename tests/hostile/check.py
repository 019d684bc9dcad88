"""Implements scripts/ci/hostile. Each round has a seed of its own, so that `--seed` begins with the round that failed."""

import argparse
import collections
import concurrent.futures
import contextlib
import dataclasses
import http.client
import itertools
import json
import os
import random
import re
import socket
import subprocess
import sys
import tempfile
import time

import generators

# A script may hold its shard for a second.
WAIT_MAX_S = {"sql": 0.3, "redis": 0.3, "parsing": 0.3, "lua": 1.5}
TIMEOUT_S = 60
PAUSE_S = 0.005
# Where `cirrus dev` puts its first node's ports.
REDIS_PORT_OFFSET = 61
HTTP_PORT_OFFSET = 81


@dataclasses.dataclass
class MachineTimes:
    """How the machine's processors, together, have spent their time. It tells a busy node from a slow disk or host."""

    working_s: float = 0
    waiting_for_disk_s: float = 0
    stolen_s: float = 0

    @classmethod
    def now(cls):
        with open("/proc/stat") as file:
            ticks = [int(field) for field in file.readline().split()[1:9]]
        user, nice, system, _idle, iowait, irq, softirq, steal = (count / os.sysconf("SC_CLK_TCK") for count in ticks)
        return cls(user + nice + system + irq + softirq, iowait, steal)

    def since(self, earlier):
        return MachineTimes(
            self.working_s - earlier.working_s,
            self.waiting_for_disk_s - earlier.waiting_for_disk_s,
            self.stolen_s - earlier.stolen_s,
        )


@dataclasses.dataclass
class Wait:
    duration_s: float = 0
    machine: MachineTimes = dataclasses.field(default_factory=MachineTimes)

    def __str__(self):
        return (
            f"{self.duration_s:.3f} s, in which the processors worked for {self.machine.working_s:.2f} s, waited for the disk for "
            f"{self.machine.waiting_for_disk_s:.2f} s, and lost {self.machine.stolen_s:.2f} s to other virtual machines"
        )


@dataclasses.dataclass
class Tally:
    answers: collections.Counter = dataclasses.field(default_factory=collections.Counter)
    worst_wait_s: float = 0
    worst_seed: int = 0


@contextlib.contextmanager
def running_node(base_port):
    with tempfile.TemporaryDirectory() as directory:
        command = [os.environ["CIRRUS_BIN"], "dev", "--nodes", "1", "--shards", "1", "-o", "json"]
        command += ["--data-dir", f"{directory}/data", "--base-port", str(base_port)]
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("CIRRUS_", "XDG_"))}
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment | {"HOME": directory}) as process:
            try:
                if not process.stdout.readline():
                    sys.exit("the node did not start")
                yield
            finally:
                process.terminate()


def send_http(base_port, method, path, body):
    """Returns "OK", or the error's reason."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", base_port + HTTP_PORT_OFFSET, timeout=TIMEOUT_S)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        text = response.read().decode(errors="replace")
    if response.status < 300:
        return "OK"
    # libSQL's protocol has errors of its own, with a code instead of a reason.
    field = "code" if path.startswith("/v1/libsql/") else "reason"
    return re.search(rf'"{field}":\s*"(\w+)"', text)[1]


def read_reply(stream):
    """Returns "OK", or the error's reason."""
    line = stream.readline().decode(errors="replace")
    if not line:
        raise ConnectionError("the node has closed the connection")
    if line[0] == "-":
        return re.match(r"-(?:ERR (?=[A-Z_]+:))?(\w*)", line)[1]
    if line[0] == "$" and int(line[1:]) >= 0:
        stream.read(int(line[1:]) + 2)
    if line[0] == "*":
        for _ in range(int(line[1:])):
            read_reply(stream)
    return "OK"


def encode(words):
    return (f"*{len(words)}\r\n" + "".join(f"${len(str(word))}\r\n{word}\r\n" for word in words)).encode()


def attack(base_port, kind, seed):
    """Returns the answers."""
    requests = getattr(generators, kind)(random.Random(seed))
    if kind == "sql":
        bodies = [json.dumps([{"sql": statement} for statement in request]) for request in requests]
        return [send_http(base_port, "POST", f"/v1/sql/mallory/d{seed}/execute", body) for body in bodies]
    if kind == "parsing":
        return [send_http(base_port, "POST", path, json.dumps(value)) for path, value in requests]

    answers = []
    with socket.create_connection(("127.0.0.1", base_port + REDIS_PORT_OFFSET), TIMEOUT_S) as connection:
        stream = connection.makefile("rb")
        for words in requests:
            connection.sendall(encode(words))
            answers.append(read_reply(stream))
    return answers


def worst_wait(base_port, running_attack):
    """Writes another user's key until the attack has ended, and once more."""
    worst = Wait()
    while True:
        is_last = running_attack.done()
        machine_before = MachineTimes.now()
        began = time.monotonic()
        answer = send_http(base_port, "PUT", "/v1/keys/bystander", "1")
        if answer != "OK":
            raise ConnectionError(f"the other user got {answer}")
        duration_s = time.monotonic() - began
        if duration_s > worst.duration_s:
            worst = Wait(duration_s, MachineTimes.now().since(machine_before))
        if is_last:
            return worst
        time.sleep(PAUSE_S)


def run_rounds(arguments, attacker):
    tallies = {kind: Tally() for kind in WAIT_MAX_S}
    ends = time.monotonic() + 60 * arguments.minutes
    for seed in itertools.count(arguments.seed):
        for kind, tally in tallies.items():
            running_attack = attacker.submit(attack, arguments.base_port, kind, seed)
            try:
                wait = worst_wait(arguments.base_port, running_attack)
                tally.answers.update(running_attack.result())
            except (OSError, http.client.HTTPException) as error:
                sys.exit(f"FAILED: the node stopped serving during {kind} with seed {seed}: {error!r}")
            if tally.answers["QUARANTINED"]:
                sys.exit(f"FAILED: {kind} with seed {seed} has crashed or stalled, so the node restarts")
            if wait.duration_s > WAIT_MAX_S[kind]:
                print(f"{kind} with seed {seed}: the other user waited {wait}", flush=True)
            if wait.duration_s > tally.worst_wait_s:
                tally.worst_wait_s = wait.duration_s
                tally.worst_seed = seed
        if time.monotonic() >= ends:
            return tallies


def main():
    parser = argparse.ArgumentParser(prog="scripts/ci/hostile")
    parser.add_argument("minutes", type=float)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--base-port", type=int, default=18000)
    arguments = parser.parse_args()

    # The attacker has its own process, so that generating requests does not count as the other user's wait.
    with running_node(arguments.base_port), concurrent.futures.ProcessPoolExecutor(1) as attacker:
        tallies = run_rounds(arguments, attacker)

    print("The node stayed up.")
    for kind, tally in tallies.items():
        print(f"{kind}: the other user waited up to {tally.worst_wait_s:.3f} s (seed {tally.worst_seed}); {dict(tally.answers)}")
    for kind, tally in tallies.items():
        if tally.worst_wait_s > WAIT_MAX_S[kind]:
            sys.exit(f"FAILED: {kind} may make others wait for at most {WAIT_MAX_S[kind]} s")


if __name__ == "__main__":
    main()
