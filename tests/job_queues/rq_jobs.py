"""Enqueues jobs with RQ, or works them off.

Usage: rq_jobs.py HOST:PORT (enqueue NUMBER | work)
"""

import sys

from redis import Redis
from rq import Queue, SimpleWorker, get_current_job

import pacing

JOBS_PER_TRANSACTION = 10
URL = f"redis://{sys.argv[1]}"


def run_job():
    pacing.wait_for_permit()
    pacing.report(get_current_job().id)


def enqueue(job_ids):
    queue = Queue(connection=Redis.from_url(URL))
    for start in range(0, len(job_ids), JOBS_PER_TRANSACTION):
        batch = []
        for job_id in job_ids[start : start + JOBS_PER_TRANSACTION]:
            pacing.wait_for_permit()
            batch.append(Queue.prepare_data("rq_jobs.run_job", job_id=job_id))
        for job in queue.enqueue_many(batch):
            pacing.report(job.id)


def work():
    # The default worker forks for every job, which would take most of the test's time.
    SimpleWorker(["default"], connection=Redis.from_url(URL)).work(logging_level="ERROR")


if __name__ == "__main__":
    # A worker writes about 15 times for each job, and each write waits for a quorum.
    pacing.run(enqueue, work, processes=24)
