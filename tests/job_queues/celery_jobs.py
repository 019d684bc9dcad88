"""Enqueues jobs with Celery, or works them off.

Usage: celery_jobs.py HOST:PORT (enqueue NUMBER | work)
"""

import os
import sys

# Celery would import these modules after the fork, and so once in each process.
import celery.app.amqp
import celery.apps.worker
import celery.backends.base
import celery.worker.consumer
import kombu.transport.redis
from celery import Celery

import pacing

app = Celery("celery_jobs", broker=f"redis://{sys.argv[1]}")
app.conf.task_acks_late = True


@app.task(bind=True)
def run_job(task):
    pacing.wait_for_permit()
    pacing.report(task.request.id)


def enqueue(job_ids):
    for job_id in job_ids:
        pacing.wait_for_permit()
        pacing.report(run_job.apply_async(task_id=job_id).id)


def work():
    # A worker fetches one job at a time, whatever its pool. So several small workers are faster than a large one.
    app.Worker(hostname=f"worker@{os.getpid()}", pool_cls="solo", concurrency=1, quiet=True).start()


if __name__ == "__main__":
    # A worker writes three times for each job, and each write waits for a quorum.
    pacing.run(enqueue, work, processes=8)
