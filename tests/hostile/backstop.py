"""Implements `scripts/ci/hostile backstop`. CIRRUS_BIN must have the functions of faulty-functions.patch."""

import argparse
import concurrent.futures
import dataclasses
import json
import pathlib
import re
import shutil
import sys
import tempfile

from cluster import CONNECTION_ERRORS, Bystanders, Cluster, Failed, require, wait_until

REPETITIONS = 24
# A procedure is quick after 16 quick calls in a row. A busy machine may interrupt some.
WARM_UP_CALLS = 200
# Stands in the place of a bug, for a request that does no harm.
HARMLESS = "none"
# The bug that a time limit ends without the backstop.
ALLOCATING = "allocate"
# What a node may say while it restarts, or while the user pays for the stall, without having run the request.
NOT_SERVING = ("NOT_READY", "SHUTTING_DOWN", "SHARE_EXCEEDED")

TRIGGER = "if bug == 'fault' then planted_fault() elseif bug == 'loop' then planted_loop() elseif bug == 'allocate' then planted_allocate() end"
LIBRARY = f"""
local M = {{}}
---@procedure count
function M.count(key) return kv.incr(key, 1) end
---@procedure run
function M.run(key, bug) {TRIGGER} return 1 end
---@procedure arm
function M.arm(key, bug) timer.set("poison", now(), "planted.run", bug) return 1 end
---@procedure read
---@key key
---@param bug string
---@param node_id integer
---@read_only
function M.read(key, bug, node_id) {TRIGGER} return 1 end
return M
"""


# --- The ways to a bug. Each returns "OK", or the error's reason.


def call(cluster, node, bug, repetition):
    # Every other repetition has a new key, so that the poison reaches all shards. A stall is only quarantined for its own user.
    key = f"mallory{repetition}" if repetition % 2 and bug == "fault" else "mallory"
    return node.post(f"/v1/call/planted.run?key={key}", json.dumps([bug]))


def local_read(cluster, node, bug, repetition):
    # The key and the arguments differ between nodes, so that no node's incident protects another.
    return node.post(f"/v1/call/planted.read?key=mallory{node.id}&consistency=stale", json.dumps([bug, node.id]))


def expression(bug):
    return "1" if bug == HARMLESS else f"planted_{bug}()"


def query(cluster, node, bug, repetition):
    return node.post("/v1/sql/mallory/d/query", json.dumps({"sql": f"SELECT {expression(bug)}"}))


def write(cluster, node, bug, repetition):
    return node.post("/v1/sql/mallory/d/execute", json.dumps({"sql": f"INSERT INTO t VALUES ({expression(bug)})"}))


def script(cluster, node, bug, repetition):
    return node.redis("EVAL", f"local bug = ARGV[1] {TRIGGER} return 1", 1, "mallory", bug)


def timer(cluster, node, bug, repetition):
    def outcome():
        listed = cluster.run("proc", "timers", "--user", "mallory", "-o", "json")
        if "poison" not in listed:
            return "OK"
        return "QUARANTINED" if "QUARANTINED" in listed.upper() else None

    answer = node.post("/v1/call/planted.arm?key=mallory", json.dumps([bug]))
    if answer != "OK":
        return answer
    wait_until("the timer has run, or is quarantined", outcome)
    return outcome()


# --- The cases.


@dataclasses.dataclass
class Case:
    send: object
    bug: str
    nodes: int = 3
    victims: int = 1
    warm_up_calls: int = 1


def all_cases():
    cases = {}
    for bug in ("fault", "loop"):
        for send in (call, query, write, script, timer):
            cases[f"{bug}-{send.__name__}"] = Case(send, bug)
        cases[f"{bug}-quick-call"] = Case(call, bug, warm_up_calls=WARM_UP_CALLS)
    for send in (call, local_read, query, write, script):
        cases[f"{ALLOCATING}-{send.__name__.replace('_', '-')}"] = Case(send, ALLOCATING)
    cases[f"{ALLOCATING}-quick-call"] = Case(call, ALLOCATING, warm_up_calls=WARM_UP_CALLS)
    cases["all-stall"] = Case(local_read, "loop", victims=3)
    cases["all-nodes"] = Case(local_read, "fault", victims=3)
    cases["single-node"] = Case(call, "fault", nodes=1)
    return cases


def incidents(cluster):
    status = cluster.run("status", "-o", "json", may_fail=True)
    require(status, "`cirrus status` has printed nothing")
    return set(re.findall(r"cirrus cluster lift (\w+)", status))


def warm_up(cluster, case):
    for _ in range(case.warm_up_calls):
        answer = case.send(cluster, cluster.nodes[0], HARMLESS, 0)
        require(answer == "OK", f"a harmless request got {answer}")


def send_first_poison(cluster, case):
    warm_up(cluster, case)
    with concurrent.futures.ThreadPoolExecutor(case.victims) as pool:
        for answer in pool.map(lambda node: case.send(cluster, node, case.bug, 0), cluster.nodes[: case.victims]):
            require(answer == "QUARANTINED", f"the poison got {answer}")


def is_refused(cluster, case, repetition):
    """Returns False if the node is restarting."""
    node = cluster.nodes[repetition % len(cluster.nodes)]
    try:
        answer = case.send(cluster, node, case.bug, repetition)
    except ConnectionError:
        return False
    require(answer == "QUARANTINED" or answer in NOT_SERVING, f"repetition {repetition} got {answer} from node {node.id}")
    return answer == "QUARANTINED"


def repeat_poison(cluster, case):
    for repetition in range(REPETITIONS):
        wait_until(f"repetition {repetition} is answered", lambda: is_refused(cluster, case, repetition))


def poison_until_restarted(cluster, case):
    send_first_poison(cluster, case)
    repeat_poison(cluster, case)
    wait_until(f"{case.victims} of the nodes have restarted", lambda: sum(cluster.restarts()) >= case.victims)
    cluster.wait_ready()


def check_turns(cluster):
    victims = [node for node in cluster.nodes if node.times_of("restarting")]
    victims.sort(key=lambda node: node.times_of("stopping: handing"))
    for earlier, later in zip(victims, victims[1:]):
        has_waited = earlier.times_of("listening")[1] < later.times_of("stopping: handing")[0]
        require(has_waited, f"node {later.id} has stopped before node {earlier.id} was back")


def check_kill_and_lift(cluster, case):
    shown = incidents(cluster)
    require(len(shown) == case.victims, f"the status shows {len(shown)} incidents instead of {case.victims}")

    cluster.kill()
    cluster.start()
    require(incidents(cluster) == shown, "the incidents have changed with the kill of all nodes")
    repeat_poison(cluster, case)

    # This also replaces a poisoned timer, which would otherwise crash a node after the lift.
    answer = case.send(cluster, cluster.nodes[0], HARMLESS, 0)
    require(answer == "QUARANTINED", f"before the lift, the same code got {answer}")
    for incident in shown:
        cluster.run("cluster", "lift", incident)
    for node in cluster.nodes:
        answer = case.send(cluster, node, HARMLESS, 0)
        require(answer == "OK", f"after the lift, node {node.id} has answered {answer}")
    require(not incidents(cluster), "the status shows an incident after the lift")


def check_only_request_fails(cluster, case):
    warm_up(cluster, case)
    for node in cluster.nodes:
        answer = case.send(cluster, node, case.bug, 0)
        require(answer in ("CALL_TIMEOUT", "SQL_TIMEOUT"), f"the endless function got {answer} from node {node.id}")
        wait_until("the same code runs again", lambda: case.send(cluster, node, HARMLESS, 0) == "OK")

    require(not incidents(cluster), "the status shows an incident")
    require(not any(cluster.restarts()), f"the nodes have restarted {cluster.restarts()} times")


def run_case(cluster, case, directory):
    """Returns how long each of the bystanders' requests took."""
    cluster.start()
    library = directory / "planted.lua"
    library.write_text(LIBRARY)
    cluster.run("proc", "upload", str(library))
    cluster.run("sql", "exec", "mallory/d", "CREATE TABLE t (x)")

    if case.bug == ALLOCATING:
        with Bystanders(cluster) as bystanders:
            check_only_request_fails(cluster, case)
        return bystanders.waits_s

    # While a single node restarts, a new client finds nobody to connect to. Its bystanders therefore begin afterwards.
    if case.nodes == 1:
        poison_until_restarted(cluster, case)
    with Bystanders(cluster) as bystanders:
        if case.nodes > 1:
            poison_until_restarted(cluster, case)
        repeat_poison(cluster, case)

    check_turns(cluster)
    check_kill_and_lift(cluster, case)
    restarts = cluster.restarts()
    require(sum(restarts) == case.victims and max(restarts) == 1, f"the nodes have restarted {restarts} times")
    return bystanders.waits_s


def passes(name, case, base_port):
    """Runs a case on a new cluster, and prints its row."""
    directory = pathlib.Path(tempfile.mkdtemp(prefix=f"cirrus-{name}-"))
    cluster = Cluster(case.nodes, base_port, directory)
    try:
        waits_s = run_case(cluster, case, directory)
    except (Failed, *CONNECTION_ERRORS) as error:
        print(f"{name:20} FAILED: {error}. The logs are in {directory}", flush=True)
        return False
    finally:
        cluster.kill()

    print(f"{name:20} {sum(cluster.restarts()):8} {len(waits_s):18} {max(waits_s):15.2f} s", flush=True)
    shutil.rmtree(directory)
    return True


def main():
    cases = all_cases()
    parser = argparse.ArgumentParser(prog="scripts/ci/hostile backstop")
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(cases))
    parser.add_argument("--base-port", type=int, default=21000)
    arguments = parser.parse_args()
    for name in arguments.cases:
        if name not in cases:
            parser.error(f"there is no case {name}, only {', '.join(cases)}")

    print("case                 restarts   others' requests  their worst wait", flush=True)
    failed = [name for name in arguments.cases or cases if not passes(name, cases[name], arguments.base_port)]
    if failed:
        sys.exit(f"FAILED: {' '.join(failed)}")


if __name__ == "__main__":
    main()
