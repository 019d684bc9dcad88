"""Checks that Ctrl-C interrupts a request to a cluster that has lost its majority.

Usage: CIRRUS_ENDPOINTS=HOST:PORT interrupted.py
"""

import os
import signal
import threading

import cirrus

db = cirrus.connect(timeout=60).with_timeout(1)
try:
    db.put("k", "v")
    raise SystemExit("a minority stores a value")
except cirrus.Unavailable as error:
    print(error)

# A shell starts background jobs with SIGINT ignored, and Python would leave it so.
signal.signal(signal.SIGINT, signal.default_int_handler)
threading.Timer(0.5, os.kill, [os.getpid(), signal.SIGINT]).start()
try:
    db.with_timeout(600).put("k", "v")
    raise SystemExit("a minority stores a value")
except KeyboardInterrupt:
    print("all checks passed")
