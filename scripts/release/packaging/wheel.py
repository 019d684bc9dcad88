"""Packs a binary into a wheel that puts it on the PATH, and prints the wheel's path.

Usage: wheel.py BINARY VERSION README LICENSE LICENSES-OF-LIBRARIES LEVEL DIRECTORY
"""

import base64
import hashlib
import platform
import re
import subprocess
import sys
import time
import zipfile
from pathlib import Path

NAME = "cirrus_server"

# One pair (x, y) for each manylinux tag. The tag allows symbol versions up to GLIBC_2.x and GLIBCXX_3.4.y. The numbers come from
# auditwheel's policies.
MANYLINUX = [(28, 24), (31, 28), (34, 29), (35, 30), (36, 30), (38, 30), (39, 33), (40, 33), (41, 33)]


def platform_tag(binary):
    """The oldest manylinux tag that allows all symbol versions that the binary needs."""
    told = subprocess.run(["objdump", "-p", binary], check=True, capture_output=True, text=True).stdout
    glibc = max(map(int, re.findall(r"\bGLIBC_2\.(\d+)", told)), default=0)
    libstdcxx = max(map(int, re.findall(r"\bGLIBCXX_3\.4\.(\d+)", told)), default=0)
    for glibc_there, libstdcxx_there in MANYLINUX:
        if glibc <= glibc_there and libstdcxx <= libstdcxx_there:
            return f"manylinux_2_{glibc_there}_{platform.machine()}"
    sys.exit(f"wheel.py: {binary} needs GLIBC_2.{glibc} and GLIBCXX_3.4.{libstdcxx}, newer than all in MANYLINUX")


def python_version(version):
    """Converts a version to Python's form, for example 1.2.0-rc.1 to 1.2.0rc1."""
    parts = re.fullmatch(r"(\d+\.\d+\.\d+)(?:-(alpha|beta|rc)\.(\d+))?", version)
    if not parts:
        sys.exit(f"wheel.py: the version {version} has no equivalent in Python; use 1.2.0 or 1.2.0-rc.1")
    release, stage, number = parts.groups()
    return release if stage is None else f"{release}{ {'alpha': 'a', 'beta': 'b', 'rc': 'rc'}[stage] }{number}"


def main():
    binary, version, readme, licence, licences, level, directory = sys.argv[1:]
    version, tag = python_version(version), f"py3-none-{platform_tag(binary)}"
    info = f"{NAME}-{version}.dist-info"
    metadata = (
        "Metadata-Version: 2.1\n"
        f"Name: {NAME.replace('_', '-')}\n"
        f"Version: {version}\n"
        "Summary: Cirrus, a strongly consistent key-value service: its nodes and its client\n"
        "License: Apache-2.0\n"
        "Requires-Python: >=3.7\n"
        "Description-Content-Type: text/markdown\n\n"
    )
    files = {
        f"{NAME}-{version}.data/scripts/cirrus": Path(binary).read_bytes(),
        f"{info}/METADATA": metadata.encode() + Path(readme).read_bytes(),
        f"{info}/WHEEL": f"Wheel-Version: 1.0\nGenerator: cirrus\nRoot-Is-Purelib: false\nTag: {tag}\n".encode(),
        f"{info}/licenses/LICENSE": Path(licence).read_bytes(),
        f"{info}/licenses/LICENSES-OF-LIBRARIES": Path(licences).read_bytes(),
    }
    record = f"{info}/RECORD"
    lines = []
    for name, content in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
        lines.append(f"{name},sha256={digest},{len(content)}\n")
    files[record] = "".join([*lines, f"{record},,\n"]).encode()

    path = Path(directory, f"{NAME}-{version}-{tag}.whl")
    with zipfile.ZipFile(path, "w") as wheel:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name, time.localtime()[:6])
            entry.external_attr = (0o100755 if "/scripts/" in name else 0o100644) << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED, int(level))
    print(path)


main()
