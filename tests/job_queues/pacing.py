"""Lets the test follow a program's progress, and keep it from finishing before the leaders have been killed.

A program takes one byte from its input before it enqueues or runs a job. Once the input is closed, nothing holds it
back. It prints a job's id when the enqueue has been acknowledged, or when the job runs.
"""

import multiprocessing
import multiprocessing.connection
import os
import sys
import threading

# Copies, since multiprocessing and Celery replace the standard streams.
PERMITS, REPORTS = os.dup(0), os.dup(1)


def wait_for_permit():
    os.read(PERMITS, 1)


def report(job_id):
    # A single write, so that the lines of different processes do not mix.
    os.write(REPORTS, f"{job_id}\n".encode())


def end_with_parent():
    multiprocessing.parent_process().join()
    os._exit(1)


def run(enqueue, work, processes):
    """Calls `enqueue` with a share of the ids, or `work`, in each process. Fails as soon as one of them fails."""

    def play_role(index):
        # The test kills only the process that it has started.
        threading.Thread(target=end_with_parent, daemon=True).start()
        if sys.argv[2] == "enqueue":
            enqueue([f"job-{number}" for number in range(index, int(sys.argv[3]), processes)])
        else:
            work()
            sys.exit("a worker has given up")

    running = {}
    for index in range(processes):
        process = multiprocessing.get_context("fork").Process(target=play_role, args=[index])
        process.start()
        running[process.sentinel] = process
    while running:
        process = running.pop(multiprocessing.connection.wait(list(running))[0])
        process.join()
        if process.exitcode != 0:
            # An orderly exit would wait for the other processes.
            os._exit(1)
