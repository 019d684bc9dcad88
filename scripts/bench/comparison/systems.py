"""The systems: how each one is started, and which load generator measures it.

A system's constructor starts it, and returns when it is ready. `measure(work, clients)` returns a `Result`.

Each system is measured with its usual client, since no application would get the rates of one minimal generator for all protocols.
`cirrus bench` uses the Rust client with its defaults, and so with request ids, and sends etcd's requests to the leader. Tarantool has
`net.box`, PostgreSQL `pgbench`, Valkey `valkey-benchmark`, and libSQL `wrk`. A generator takes its processor time from the servers, so the
tables also compare the servers' times alone. A machine's speed drifts, so a ratio is only taken within a round.
"""

import binascii
import collections
import csv
import functools
import json
import math
import os
import pwd
import re
import subprocess
from dataclasses import dataclass, replace
from pathlib import Path

from .processes import HOST, Failure, free_ports, run, wait_until

HERE = Path(__file__).resolve().parent
NODES = [1, 2, 3]
# The number of keys, or of users.
KEYS = 10_000
# The number of keys for SET, and of members and scores for ZADD.
REDIS_NAMES = 100_000
WARMUP_SECONDS = 1
# The cart of `cirrus bench kv --op cart`, and the Lua that changes it.
CART_FILES = HERE.parents[2] / "crates/tools/bench/cart"

# Cold data is this many values, and as many carts: about 200 MB of each. A server has a small cache, and slow reads.
COLD_KEYS = 100_000
COLD_VALUE_BYTES = 2000
COLD_CACHE_MIB = 32
COLD_READ_US = 1000


@dataclass
class Settings:
    binary: Path
    seconds: int
    value_bytes: int


@dataclass
class Result:
    """One measurement. The rate is that of successful requests in a second."""

    rate: float
    p50_us: float
    p99_us: float
    errors: int
    # The processor time for one request.
    servers_us: float
    generator_us: float

    @staticmethod
    def of(generated, rate, p50_us, p99_us, errors=0):
        if rate <= 0:
            raise Failure(f"no request has succeeded: {generated.output[-2000:]}")
        servers_us = 1e6 * generated.servers_processors / rate
        generator_us = 1e6 * generated.generator_processors / rate
        return Result(rate, p50_us, p99_us, errors, servers_us, generator_us)


@functools.cache
def program(name):
    """Returns the path of a program, and fetches it if it is missing."""
    fetched = subprocess.run([HERE.parents[1] / "setup/fetch-peer", name], stdout=subprocess.PIPE, text=True, check=False)
    if fetched.returncode != 0:
        raise Failure(f"{name} is missing")
    return Path(fetched.stdout.strip()).resolve()


def version_of(path):
    return re.search(r"\d+\.\d+(\.\d+)?", run(path, "--version"))[0]


def slow_disk_environment(servers):
    """Returns the environment for a server whose reads are slow."""
    library = servers.directory / "slow_reads.so"
    run("cc", "-O2", "-shared", "-fPIC", f"-DREAD_DELAY_US={COLD_READ_US}", "-o", library, HERE / "slow_reads.c")
    return {**os.environ, "LD_PRELOAD": str(library)}


def require_cold(result):
    if result.p50_us < COLD_READ_US:
        raise Failure(f"the data is not cold: the median request took {result.p50_us:.0f} µs, and a read takes {COLD_READ_US}")
    return result


class BenchTarget:
    """Measures a system with `cirrus bench kv`."""

    def __init__(self, servers, settings, url, keys=KEYS):
        self.servers = servers
        self.settings = settings
        self.command = [
            settings.binary, "bench", "kv", "--target", url, "--keys", keys, "--value-bytes", settings.value_bytes,
            "--connect-seconds", 60, "--skip-baseline", "--separate-connections", "-o", "json",
        ]

    def store_keys(self, operation):
        """Stores what this operation reads."""
        run(*self.command, "--op", operation, "--warmup-seconds", 0, "--seconds", WARMUP_SECONDS)

    def measure(self, operation, clients):
        times = ["--warmup-seconds", WARMUP_SECONDS, "--seconds", self.settings.seconds]
        generated = self.servers.generate(*self.command, "--op", operation, "--clients", clients, "--skip-load", *times)

        report = json.loads(generated.output)
        errors = sum(tally["count"] for tally in report["errors"].values())
        return Result.of(generated, report["throughput_per_second"], report["latency_us"]["p50"], report["latency_us"]["p99"], errors)


class RedisTarget:
    """Measures a server of Redis's protocol with valkey-benchmark, which fails at the first error."""

    COMMANDS = {
        "SET": ["SET", "key:__rand_int__", "__data__"],
        "ZADD": ["ZADD", "ranks", "__rand_int__", "member:__rand_int__"],
    }

    def __init__(self, servers, settings, port):
        self.servers = servers
        self.settings = settings
        benchmark = program("valkey-server").with_name("valkey-benchmark")
        self.command = [benchmark, "-h", HOST, "-p", port, "-r", REDIS_NAMES, "-d", settings.value_bytes, "--csv"]

        # Otherwise, the faster system would soon work on the larger set.
        run(*self.command, "-c", 16, "-P", 64, "-n", REDIS_NAMES, *self.COMMANDS["ZADD"])

    def measure(self, work, clients):
        times = ["--warmup", WARMUP_SECONDS, "--duration", self.settings.seconds]
        generated = self.servers.generate(*self.command, "-c", clients, *times, *self.COMMANDS[work])

        [row] = csv.DictReader(line for line in generated.output.splitlines() if line.startswith('"'))
        return Result.of(generated, float(row["rps"]), 1000 * float(row["p50_latency_ms"]), 1000 * float(row["p99_latency_ms"]))


class CirrusCluster:
    """Nodes from `cirrus dev`."""

    # Node i has these ports, each plus i.
    MEMCACHED_PORTS = 40
    REDIS_PORTS = 60
    HTTP_PORTS = 80

    def __init__(self, servers, binary, nodes, shards, environment=None, is_secure=False):
        self.base_port = free_ports(self.HTTP_PORTS + nodes + 1)
        self.endpoints = ",".join(f"{HOST}:{self.base_port + node}" for node in range(1, nodes + 1))
        self.command = [binary, "--endpoints", self.endpoints]
        options = ["--nodes", nodes, "--shards", shards]
        if is_secure:
            options += ["--secure", "--encrypt"]
            self.command += ["--credentials", servers.directory / "data/certs/admin"]
        servers.launch(binary, "dev", "--unlisted", *options, "--base-port", self.base_port, "--data-dir", "data", env=environment)

        # The catalog has a leader, too.
        leaders_each_max = math.ceil((shards + 1) / nodes)

        def are_spread():
            leaders = self.leaders()
            return len(leaders) == shards and 0 not in leaders and max(collections.Counter(leaders).values()) <= leaders_each_max

        wait_until("the leaders are spread over the nodes", are_spread)
        # The number of shards must stay what the table says.
        wait_until("splits are off", lambda: run(*self.command, "cluster", "settings", "set", "split_busy_percent", 0) is not None)

    def data_shards(self):
        shards = json.loads(run(*self.command, "status", "-o", "json"))["shards"]
        return shards[1:]

    def leaders(self):
        """Returns the id of each data shard's leader, or 0 if it has none."""
        return [int(shard.get("leader_node_id") or 0) for shard in self.data_shards()]

    def leader_of(self, user):
        slot = binascii.crc_hqx(user.encode(), 0) % 16384
        for shard in self.data_shards():
            if any(slots.get("first", 0) <= slot <= slots["last"] for slots in shard["slots"]):
                return int(shard["leader_node_id"])
        raise Failure(f"no shard holds the user {user}")


class Cirrus:
    """Three nodes. All requests go to the leaders."""

    # `--op sql-update` uses this database, and creates its table. So it must be measured first.
    USER = "bench"
    DATABASE = "counter"

    def __init__(self, servers, settings, shards):
        self.servers = servers
        self.settings = settings
        self.cluster = CirrusCluster(servers, settings.binary, len(NODES), shards)
        self.target = BenchTarget(servers, settings, f"cirrus://{self.cluster.endpoints}")
        self.target.store_keys("get")
        self.target.store_keys("cart")

    def measure(self, work, clients):
        if work == "orm-update":
            return self.measure_libsql(clients)
        return self.target.measure(work, clients)

    def measure_libsql(self, clients):
        port = self.cluster.base_port + CirrusCluster.HTTP_PORTS + self.cluster.leader_of(self.USER)
        url = f"http://{HOST}:{port}/v1/libsql/{self.USER}/{self.DATABASE}/v2/pipeline"
        command = [program("wrk"), "--threads", 1, "--connections", clients, "--timeout", 10, "--script", HERE / "libsql_clients.lua", url]

        run(*command, "--duration", WARMUP_SECONDS)
        generated = self.servers.generate(*command, "--duration", self.settings.seconds)
        return Result.of(generated, **json.loads(generated.output.splitlines()[-1]))


class ColdCirrus:
    """Three nodes with cold data. The block cache and the write buffers share the memory that PostgreSQL has for its buffers."""

    def __init__(self, servers, settings, shards):
        environment = slow_disk_environment(servers)
        environment["CIRRUS_STORAGE_BLOCK_CACHE_MIB"] = str(COLD_CACHE_MIB // 2)
        environment["CIRRUS_STORAGE_WRITE_BUFFER_MIB"] = str(COLD_CACHE_MIB // 2)
        cluster = CirrusCluster(servers, settings.binary, len(NODES), shards, environment)

        self.target = BenchTarget(servers, replace(settings, value_bytes=COLD_VALUE_BYTES), f"cirrus://{cluster.endpoints}", COLD_KEYS)
        self.target.store_keys("cart")
        self.target.store_keys("get")
        servers.wait_until_idle()

    def measure(self, work, clients):
        return require_cold(self.target.measure(work.removeprefix("cold-"), clients))


class SingleNode:
    """A server of Redis's protocol. Carts are changed at `carts_url`, by the server's own kind of procedure."""

    def __init__(self, servers, settings, redis_port, carts_url):
        self.commands = RedisTarget(servers, settings, redis_port)
        self.carts = BenchTarget(servers, settings, carts_url)
        self.carts.store_keys("cart")

    def measure(self, work, clients):
        if work == "node-cart":
            return self.carts.measure("cart", clients)
        return self.commands.measure(work, clients)


class CirrusNode(SingleNode):
    """One node."""

    def __init__(self, servers, settings, shards):
        cluster = CirrusCluster(servers, settings.binary, 1, shards)
        super().__init__(servers, settings, cluster.base_port + CirrusCluster.REDIS_PORTS + 1, f"cirrus://{cluster.endpoints}")


class Valkey(SingleNode):
    """One node that fsyncs every write before it answers."""

    def __init__(self, servers, settings):
        port = free_ports(1)
        durability = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        servers.launch(program("valkey-server"), "--bind", HOST, "--port", port, *durability)
        wait_until("Valkey is ready", lambda: "Ready to accept" in servers.log.read_text())
        super().__init__(servers, settings, port, f"redis://{HOST}:{port}")


class Etcd:
    """Three nodes. `cirrus bench` finds the leader, and sends all requests there."""

    # Large values would fill the default quota, and etcd would then refuse to store more.
    QUOTA_BYTES = 8 << 30

    def __init__(self, servers, settings):
        base_port = free_ports(2 * len(NODES) + 1)
        addresses = {node: f"{HOST}:{base_port + node}" for node in NODES}
        peer_urls = {node: f"http://{HOST}:{base_port + len(NODES) + node}" for node in NODES}
        members = ",".join(f"node{node}={url}" for node, url in peer_urls.items())
        for node in NODES:
            servers.launch(
                program("etcd"), "--name", f"node{node}", "--data-dir", f"node{node}", "--initial-cluster", members,
                "--listen-client-urls", f"http://{addresses[node]}", "--advertise-client-urls", f"http://{addresses[node]}",
                "--listen-peer-urls", peer_urls[node], "--initial-advertise-peer-urls", peer_urls[node],
                "--quota-backend-bytes", self.QUOTA_BYTES, "--logger", "zap", "--log-level", "error",
            )

        self.target = BenchTarget(servers, settings, "etcd://" + ",".join(addresses.values()))
        self.target.store_keys("get")

    def measure(self, work, clients):
        return self.target.measure(work, clients)


class Tarantool:
    """A leader and two replicas, with all data in memory. tarantool_node.lua says how a call waits for a quorum's fsync."""

    def __init__(self, servers, settings):
        self.servers = servers
        self.settings = settings
        acknowledgements_port = free_ports(len(NODES) + 1)
        self.leaders_port = acknowledgements_port + NODES[0]
        for node in NODES:
            directory = servers.directory / f"node{node}"
            directory.mkdir()
            ports = [acknowledgements_port + node, self.leaders_port, acknowledgements_port]
            servers.launch(program("tarantool"), HERE / "tarantool_node.lua", *ports, CART_FILES, KEYS, cwd=directory)
            wait_until(f"Tarantool's node {node} is ready", (directory / "ready").exists)

    def measure(self, work, clients):
        arguments = [self.leaders_port, work, clients, KEYS, WARMUP_SECONDS, self.settings.seconds]
        generated = self.servers.generate(program("tarantool"), HERE / "tarantool_clients.lua", *arguments)
        return Result.of(generated, **json.loads(generated.output))


class Postgres:
    """A primary and two standbys, one of which must have fsynced each commit. pgbench sends one prepared statement for each request."""

    CONFIGURATION = f"""
        listen_addresses = '{HOST}'
        unix_socket_directories = ''
        max_connections = 1100
        max_wal_size = 8GB
        fsync = on
        synchronous_commit = on
        synchronous_standby_names = 'ANY 1 (node2, node3)'
    """
    SCRIPTS = {
        "call": f"\\set owner random(0, {KEYS - 1})\nSELECT incr(:owner, 1);\n",
        "transfer": f"\\set payer random(0, {KEYS - 1})\n\\set payee (:payer + random(1, {KEYS - 1})) % {KEYS}\n"
        "SELECT transfer(:payer, :payee, 1);\n",
        "cart": "\\set owner random(0, :keys - 1)\nUPDATE carts SET cart = add_item(cart) WHERE key = :owner RETURNING cart -> 'total';\n",
        "get": "\\set owner random(0, :keys - 1)\nSELECT value FROM blobs WHERE key = :owner;\n",
    }
    # Each client gets a new process, which must start and fill its caches first.
    WARMUP_SECONDS = 3

    def __init__(self, servers, settings, keys=KEYS, cache_mib=256, environment=None):
        self.keys = keys
        self.servers = servers
        self.settings = settings
        self.programs = program("postgres").parent
        base_port = free_ports(len(NODES) + 1)
        primary_port = base_port + NODES[0]
        self.connection = f"host={HOST} port={primary_port} user=bench dbname=postgres"

        # PostgreSQL refuses to run as root.
        options = {"cwd": servers.directory, "env": environment}
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            os.chown(servers.directory, nobody.pw_uid, nobody.pw_gid)
            options.update(user=nobody.pw_uid, group=nobody.pw_gid, extra_groups=[])

        run(self.programs / "initdb", "--pgdata", "node1", "--username", "bench", "--auth", "trust", "--locale", "C", **options)
        with (servers.directory / "node1/postgresql.conf").open("a") as file:
            file.write(f"{self.CONFIGURATION}\nshared_buffers = {cache_mib}MB\n")
        servers.launch(self.programs / "postgres", "-D", "node1", "-p", primary_port, **options)
        wait_until("the primary is ready", lambda: self.psql("--command", "SELECT 1"))

        for node in NODES[1:]:
            source = ["--dbname", f"{self.connection} application_name=node{node}", "--checkpoint", "fast"]
            run(self.programs / "pg_basebackup", *source, "--pgdata", f"node{node}", "--write-recovery-conf", **options)
            servers.launch(self.programs / "postgres", "-D", f"node{node}", "-p", base_port + node, **options)
        standbys = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'"
        wait_until("both standbys follow", lambda: self.psql("--command", standbys).strip() == "2")

        cart = (CART_FILES / "cart.json").read_text()
        variables = [f"--set=keys={keys}", f"--set=cart={cart}", f"--set=blob_bytes={COLD_VALUE_BYTES}"]
        self.psql(*variables, "--file", HERE / "postgres_schema.sql")
        servers.wait_until_idle()

    def psql(self, *arguments):
        return run(self.programs / "psql", "--no-psqlrc", "--no-align", "--tuples-only", "--set", "ON_ERROR_STOP=1", *arguments, self.connection)

    def measure(self, work, clients):
        script = self.servers.directory / "script.sql"
        script.write_text(self.SCRIPTS[work])
        options = ["--no-vacuum", "--protocol", "prepared", "--client", clients, "--file", script, "--define", f"keys={self.keys}", "--log"]
        generated = self.servers.generate(
            self.programs / "pgbench", *options, "--time", self.WARMUP_SECONDS + self.settings.seconds, self.connection
        )

        latencies_us = sorted(self.take_measured_latencies_us())
        errors = int(re.search(r"failed transactions: (\d+)", generated.output)[1])
        p50_us = latencies_us[len(latencies_us) // 2]
        p99_us = latencies_us[len(latencies_us) * 99 // 100]
        return Result.of(generated, len(latencies_us) / self.settings.seconds, p50_us, p99_us, errors)

    def take_measured_latencies_us(self):
        """Removes pgbench's log, and returns the latencies of its last seconds. pgbench's own summary includes the warm-up."""
        [log] = self.servers.directory.glob("pgbench_log.*")
        latencies_us = []
        ends = []
        for line in log.read_text().splitlines():
            _client, _number, latency_us, _script, end_seconds, end_us = line.split()
            if latency_us.isdigit():
                latencies_us.append(int(latency_us))
                ends.append(int(end_seconds) + int(end_us) / 1e6)
        log.unlink()

        if not ends or max(ends) - min(ends) < self.settings.seconds:
            raise Failure("pgbench's clients have spent the measured time on connecting")
        starts_at = max(ends) - self.settings.seconds
        return [latency_us for latency_us, end in zip(latencies_us, ends) if end > starts_at]


class ColdPostgres(Postgres):
    """The same with cold data."""

    def __init__(self, servers, settings):
        super().__init__(servers, settings, COLD_KEYS, COLD_CACHE_MIB, slow_disk_environment(servers))

    def measure(self, work, clients):
        return require_cold(super().measure(work.removeprefix("cold-"), clients))
