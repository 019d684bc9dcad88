"""Implements `scripts/ci/hostile data`. Each round has an end user and a seed of its own."""

import argparse
import collections
import concurrent.futures
import contextlib
import itertools
import pathlib
import random
import re
import shutil
import sys
import tempfile
import threading
import time

import payloads
from cluster import PAUSE_S, Failed, require, wait_until
from payloads import KIB, MIB
from public_cluster import MEMORY_MIB, PublicCluster

ATTACKERS = 4
BYSTANDERS = 3
PART_BYTES = 200 * KIB
STREAMS = 12
SAMPLE_INTERVAL_S = 0.02
LUA_ACTIONS = ["decode", "encode", "split", "numbers", "sort", "trim", "find", "match"]
SQL_ACTIONS = ["like", "glob", "replace", "order", "tree", "patch"]
# These outcomes prove that a procedure has worked on the data.
HAS_RUN = {"OK", "CALL_TIMEOUT", "CALL_MEMORY", "SQL_TIMEOUT", "RESULT_TOO_LARGE"}
# Not even a hostile request may end like this.
FORBIDDEN = {"QUARANTINED", "INTERNAL", "UNAUTHENTICATED", "PERMISSION_DENIED"}


# --- The attacks. Each yields the kind and the outcome of its requests.


def store(user, text):
    user.cluster.create_workspace(user)
    for start in range(0, len(text), PART_BYTES):
        yield "store", user.call("store", user.workspace, text[start : start + PART_BYTES])


def stored_data(user, rng):
    """Collects more data than one request may carry."""
    document = rng.choice(payloads.DOCUMENTS)(rng, rng.choice([30 * KIB, MIB - KIB, 3 * MIB]))
    yield from store(user, document.text)
    for action in document.actions:
        kind = "stored, SQL" if action in SQL_ACTIONS else "stored, Lua"
        for function in ("read", "visit"):
            yield kind, user.call(function, user.workspace, action, document.term)
    yield "store", user.call("clear", user.workspace)


def texts(user, rng):
    for generate in rng.sample(payloads.DOCUMENTS, 5):
        document = generate(rng, payloads.size_near_limit(rng))
        for action in document.actions:
            if action in LUA_ACTIONS:
                yield "text", user.call("process", user.name, action, document.text, document.term)


def json_arguments(user, rng):
    for generate in payloads.JSON_DOCUMENTS * 2:
        document = generate(rng, payloads.size_near_limit(rng))
        yield "JSON", user.call_with_json("echo", user.name, f"[{document.text}]")


def gzip_bombs(user, rng):
    sizes = [payloads.size_near_limit(rng) for _ in range(STREAMS)]
    for size in [*sizes, 32 * MIB]:
        yield "gzip", user.open_stream("Procedures/Call", payloads.bloated_call(rng, user.name, size))


def large_live_queries(user, rng):
    for _ in range(STREAMS):
        call = payloads.bloated_call(rng, user.name, payloads.size_near_limit(rng))
        yield "live, large", user.open_stream("Live/Subscribe", payloads.subscribe_request([call]))


def slow_live_queries(user, rng):
    """Each write runs them all again, and nobody reads the results."""
    document = rng.choice(payloads.DOCUMENTS)(rng, 2 * PART_BYTES)
    yield from store(user, document.text)
    for action in document.actions:
        # The last argument keeps the queries from sharing their runs.
        count = rng.choice([1, 30, 1000]) if len(document.term) < KIB else 1
        calls = [payloads.call_request("read", user.workspace, action, document.term, str(number)) for number in range(count)]
        yield "live, slow", user.open_stream("Live/Subscribe", payloads.subscribe_request(calls))
    for _ in range(3):
        yield "store", user.call("store", user.workspace, " ")
    yield "store", user.call("clear", user.workspace)


ATTACKS = [stored_data, texts, json_arguments, stored_data, gzip_bombs, large_live_queries, slow_live_queries]
KINDS = ["store", "stored, Lua", "stored, SQL", "text", "JSON", "gzip", "live, large", "live, slow"]


def ordinary_requests(user):
    """Yields the outcomes of harmless calls of the same procedures."""
    text = '["tea","milk"]'
    yield user.call("clear", user.workspace)
    yield user.call("store", user.workspace, text)
    yield user.call("echo", user.name, {"tea": 1})
    yield user.open_stream("Live/Subscribe", payloads.subscribe_request([payloads.call_request("read", user.workspace, "split")]))
    for action in LUA_ACTIONS:
        yield user.call("process", user.name, action, text, "tea")
    for action in LUA_ACTIONS + SQL_ACTIONS:
        yield user.call("read", user.workspace, action, "tea")
        yield user.call("visit", user.workspace, action, "tea")
    user.close()


class Trial:
    def __init__(self, cluster, first_seed):
        self.cluster = cluster
        self.seeds = itertools.count(first_seed)
        self.must_end = threading.Event()
        self.lock = threading.Lock()
        self.outcomes = {kind: collections.Counter() for kind in KINDS}
        self.waits_s = []
        self.peaks_mib = {node.id: 0 for node in cluster.nodes}

    def run(self, minutes):
        bystanders = [self.cluster.sign_up("ada", number) for number in range(BYSTANDERS)]
        for user in bystanders:
            self.cluster.create_workspace(user)
            wait_until(f"{user.name} is served", lambda: user.call("clear", user.workspace) == "OK")

        with concurrent.futures.ThreadPoolExecutor(1 + BYSTANDERS + ATTACKERS) as pool:
            jobs = [pool.submit(self.watch_memory)]
            jobs += [pool.submit(self.work, user) for user in bystanders]
            jobs += [pool.submit(self.attack) for _ in range(ATTACKERS)]
            try:
                ended = concurrent.futures.wait(jobs, 60 * minutes, concurrent.futures.FIRST_EXCEPTION)
            finally:
                self.must_end.set()
        # The first failure may have caused the others.
        for job in [*ended.done, *jobs]:
            job.result()

        self.check_no_incident()
        self.check_attacks_have_run()

    def attack(self):
        while not self.must_end.is_set():
            with self.lock:
                seed = next(self.seeds)
            with contextlib.closing(self.cluster.sign_up("eve", seed)) as user:
                for kind, outcome in ATTACKS[seed % len(ATTACKS)](user, random.Random(seed)):
                    with self.lock:
                        self.outcomes[kind][outcome] += 1
                    require(outcome not in FORBIDDEN, f"the round with seed {seed} got {outcome}: {user.last_error}")
                    if self.must_end.is_set():
                        return

    def work(self, user):
        while True:
            began = time.monotonic()
            for outcome in ordinary_requests(user):
                self.waits_s.append(time.monotonic() - began)
                require(outcome == "OK", f"{user.name} got {outcome} from node {user.node.id}: {user.last_error}")
                if self.must_end.wait(PAUSE_S):
                    return
                began = time.monotonic()

    def watch_memory(self):
        """Leaves out the pages of files, which the kernel can take back."""
        while not self.must_end.wait(SAMPLE_INTERVAL_S):
            for node in self.cluster.nodes:
                status = pathlib.Path(f"/proc/{node.process.pid}/status").read_text()
                resident = re.search(r"RssAnon:\s*(\d+) kB", status)
                require(resident, f"node {node.id} has ended")

                used_mib = int(resident[1]) * KIB // MIB
                self.peaks_mib[node.id] = max(self.peaks_mib[node.id], used_mib)
                require(used_mib <= MEMORY_MIB, f"node {node.id} has taken {used_mib} MiB of its {MEMORY_MIB}")

    def check_no_incident(self):
        for node in self.cluster.nodes:
            require(len(node.times_of("listening")) == 1, f"node {node.id} has restarted")
            require(not (node.data_dir / "QUARANTINE").exists(), f"node {node.id} knows of code that has crashed or stalled")

    def check_attacks_have_run(self):
        for kind, outcomes in self.outcomes.items():
            runs = sum(outcomes[outcome] for outcome in HAS_RUN)
            total = sum(outcomes.values())
            require(runs > total / 10, f'only {runs} of {total} hostile requests of the kind "{kind}" have run')
        require(self.outcomes["stored, Lua"]["CALL_TIMEOUT"], "no stored data was hard enough to reach the time limit")

    def report(self):
        for kind, outcomes in self.outcomes.items():
            print(f"{kind:12} " + ", ".join(f"{count} {outcome}" for outcome, count in outcomes.most_common()))
        print(f"Other users sent {len(self.waits_s)} requests, and waited up to {max(self.waits_s, default=0):.2f} s.")
        print(f"Peak memory: {list(self.peaks_mib.values())} MiB of {MEMORY_MIB}. Restarts: {self.cluster.restarts()}.")
        print(f"The next seed is {next(self.seeds)}.", flush=True)


def main():
    parser = argparse.ArgumentParser(prog="scripts/ci/hostile data")
    parser.add_argument("minutes", type=float)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--base-port", type=int, default=21200)
    arguments = parser.parse_args()

    directory = pathlib.Path(tempfile.mkdtemp(prefix="cirrus-hostile-data-"))
    cluster = PublicCluster(arguments.base_port, directory)
    trial = Trial(cluster, arguments.seed)
    try:
        cluster.start()
        trial.run(arguments.minutes)
    except Failed as error:
        sys.exit(f"FAILED: {error}. The logs are in {directory}")
    finally:
        cluster.kill()
        trial.report()
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
