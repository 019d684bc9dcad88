"""Builds the clients, and says how to start each interface's driver. `requests` says what a driver does."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from comparison.options import ROOT
from comparison.processes import Failure, run

HERE = Path(__file__).parent


@dataclass
class Driver:
    title: str
    command: list[str]
    environment: dict[str, str]


def build(binary: Path, packages: Path) -> list[Driver]:
    """Builds what is missing, and installs Python packages in the empty folder `packages`."""
    wheel = in_build_environment("scripts/release/package-python")
    in_build_environment("cd crates/clients/typescript && install_node_modules && npm run --silent build")
    # In one folder, this build and the wheel's would outdate each other's dependencies on every run.
    rust_driver = in_build_environment(
        "export CARGO_TARGET_DIR=$CARGO_TARGET_DIR/bench-driver && cargo build --release --package cirrus-client --example bench_driver && "
        'echo "$CARGO_TARGET_DIR/release/examples/bench_driver"'
    )

    # The client and gRPC's stubs are both named `cirrus`, so they lie apart.
    client_packages = install(wheel, packages / "client")
    grpc_packages = install("grpcio-tools", packages / "grpc")

    def in_python(title: str, module: str, *paths: Path) -> Driver:
        search_path = os.pathsep.join(str(path) for path in [HERE.parent, *paths])
        environment = {**os.environ, "PYTHONPATH": search_path, "BENCH_BINARY": str(binary)}
        return Driver(title, [sys.executable, "-B", "-m", f"interfaces.{module}"], environment)

    return [
        Driver("Rust", [rust_driver], dict(os.environ)),
        in_python("Python", "python_driver", client_packages),
        Driver("Node.js", ["node", str(HERE / "node_driver.ts")], dict(os.environ)),
        in_python("gRPC", "grpc_driver", grpc_packages, ROOT / "proto"),
        in_python("HTTP", "http_driver"),
        in_python("command line", "command_line_driver"),
    ]


def in_build_environment(script: str) -> str:
    """Runs a build, which shows its progress, and returns the last line of its output."""
    command = ["bash", "-c", f"source scripts/setup/build-environment.sh && {script}"]
    built = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if built.returncode != 0:
        raise Failure(f"this has failed: {script}")
    return built.stdout.strip().rpartition("\n")[2]


def install(package: str, folder: Path) -> Path:
    run(sys.executable, "-m", "pip", "install", "--target", folder, package)
    return folder
