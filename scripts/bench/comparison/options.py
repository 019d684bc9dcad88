"""Types and defaults of the options that several benchmarks have."""

import argparse
import subprocess
from pathlib import Path

from .processes import Failure

ROOT = Path(__file__).resolve().parents[3]


def positive(text):
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is below 1")
    return int(text)


def build_binary():
    built = subprocess.run([ROOT / "scripts/build"], stdout=subprocess.PIPE, text=True, check=False)
    if built.returncode != 0:
        raise Failure("Cirrus could not be built")
    return Path(built.stdout.strip())
