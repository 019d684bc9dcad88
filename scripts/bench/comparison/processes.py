"""Runs servers and load generators, and finds out how much processor time they take."""

import contextlib
import os
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

HOST = "127.0.0.1"
SAMPLE_INTERVAL_SECONDS = 0.1
START_SECONDS_MAX = 60
STOP_SECONDS_MAX = 10
RUN_SECONDS_MAX = 3600
IDLE_PROCESSORS_MAX = 0.2


class Failure(Exception):
    """A system could not be measured. The message says why."""


def run(*command, **options):
    """Runs a program to its end, and returns its output."""
    done = subprocess.run([str(word) for word in command], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, **options)
    if done.returncode != 0:
        raise Failure(f"{Path(command[0]).name} has failed: {(done.stdout + done.stderr)[-2000:]}")
    return done.stdout


def wait_until(what, condition):
    """Returns the first true result of `condition`, which may fail until then."""
    deadline = time.monotonic() + START_SECONDS_MAX
    problem = ""
    while time.monotonic() < deadline:
        try:
            result = condition()
            if result:
                return result
        except (Failure, OSError) as error:
            problem = f": {error}"
        time.sleep(0.1)
    raise Failure(f"waited {START_SECONDS_MAX} s until {what}{problem}")


def free_ports(count):
    """Returns the first of `count` free ports in a row. They lie below those that Linux gives to outgoing connections."""

    def is_free(port):
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) != 0

    for first in random.sample(range(20_000, 30_000), 100):
        if all(is_free(port) for port in range(first, first + count)):
            return first
    raise Failure(f"found no {count} free ports in a row")


def processor_seconds(pid):
    """Returns the processor time of all threads of a process, or 0 if it has ended."""
    # This is the clock that clock_getcpuclockid(3) returns, which Python lacks.
    clock = (~pid << 3) | 2
    try:
        return time.clock_gettime(clock)
    except OSError:
        return 0


def children(pid):
    found = []
    for task in Path(f"/proc/{pid}/task").glob("*"):
        # A thread may end at any time.
        with contextlib.suppress(OSError):
            found += [int(child) for child in (task / "children").read_text().split()]
    return found


@dataclass
class Sample:
    taken_at: float
    servers_seconds: float
    generator_seconds: float


@dataclass
class Generated:
    """What a load generator has printed, and how many processors it and the servers kept busy."""

    output: str
    servers_processors: float
    generator_processors: float


class Servers:
    """The processes of one system, and their directory. Both are gone after the `with` block, however it ends."""

    def __init__(self):
        # /var/tmp is on a disk. /tmp is often in memory.
        self.directory = Path(tempfile.mkdtemp(prefix="cirrus-bench-peers.", dir=os.environ.get("TMPDIR", "/var/tmp")))
        self.log = self.directory / "log"
        self.processes = []

    def __enter__(self):
        return self

    def __exit__(self, _kind, error, _traceback):
        # SIGINT is the quick, orderly stop of all these servers.
        for process in self.processes:
            process.send_signal(signal.SIGINT)
        deadline = time.monotonic() + STOP_SECONDS_MAX
        for process in self.processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(max(0, deadline - time.monotonic()))
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

        log = self.log.read_text(errors="replace") if self.log.exists() else ""
        shutil.rmtree(self.directory)
        if isinstance(error, Failure) and log:
            raise Failure(f"{error}\nThe end of the servers' log:\n{log[-2000:]}") from None

    def require_disk(self):
        if run("stat", "--file-system", "--format=%T", self.directory).strip() in ("tmpfs", "ramfs"):
            raise Failure(f"{self.directory} is in memory, where fsync costs nothing: set TMPDIR to a directory on disk")

    def launch(self, *command, **options):
        """Starts a server as the leader of a process group, so that its children can be stopped, too."""
        # It stays in this session. Linux may share the processors out by sessions, which would favour systems with more servers.
        options.setdefault("cwd", self.directory)
        with self.log.open("a") as log:
            words = [str(word) for word in command]
            process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, preexec_fn=os.setpgrp, **options)
        self.processes.append(process)

    def generate(self, *command):
        """Runs a load generator to its end, and watches the processor time meanwhile."""
        words = [str(word) for word in command]
        with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as messages:
            generator = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=messages, cwd=self.directory)
            try:
                samples = self._watch(generator)
            finally:
                generator.kill()
                generator.wait()
            output.seek(0)
            messages.seek(0)
            if generator.returncode != 0:
                raise Failure(f"{' '.join(words)} has failed: {(output.read() + messages.read())[-2000:]}")
            text = output.read()

        if any(process.poll() is not None for process in self.processes):
            raise Failure("a server has ended")
        return summarize(text, samples)

    def wait_until_idle(self):
        """Waits for the work that follows the storing of much data, such as compactions."""

        def is_idle():
            before = self._processor_seconds()
            time.sleep(1)
            return self._processor_seconds() - before < IDLE_PROCESSORS_MAX

        wait_until("the servers are idle", is_idle)

    def _processor_seconds(self):
        pids = [pid for process in self.processes for pid in [process.pid, *children(process.pid)]]
        return sum(processor_seconds(pid) for pid in pids)

    def _watch(self, generator):
        deadline = time.monotonic() + RUN_SECONDS_MAX
        samples = []
        while generator.poll() is None:
            if time.monotonic() > deadline:
                raise Failure(f"a load generator has not ended within {RUN_SECONDS_MAX} s")
            samples.append(Sample(time.monotonic(), self._processor_seconds(), processor_seconds(generator.pid)))
            time.sleep(SAMPLE_INTERVAL_SECONDS)
        return samples


def summarize(output, samples):
    # Only the second half of the run is steady. In the last samples, the clients may have left already, and their servers with them.
    steady = samples[len(samples) // 2 : -2]
    if len(steady) < 2:
        raise Failure(f"a load generator has ended at once: {output[-2000:]}")

    first = steady[0]
    last = steady[-1]
    seconds = last.taken_at - first.taken_at
    return Generated(
        output=output,
        servers_processors=(last.servers_seconds - first.servers_seconds) / seconds,
        generator_processors=(last.generator_seconds - first.generator_seconds) / seconds,
    )
