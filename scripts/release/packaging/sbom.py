"""Prints the components of the binary and the image as CycloneDX, for scanners of vulnerabilities and licences.

Usage: sbom.py VERSION ROOT

ROOT has the image's files. C and C++ libraries such as RocksDB, SQLite and Luau are listed as the crates that contain them.
"""

import json
import platform
import sys
from pathlib import Path
from urllib.parse import quote

from dependencies import linked

version, root = sys.argv[1], Path(sys.argv[2])
components = [
    {
        "type": "library",
        "name": package["name"],
        "version": package["version"],
        "purl": f"pkg:cargo/{package['name']}@{quote(package['version'])}",
        # Old crates separate alternatives with a slash.
        "licenses": [{"expression": " OR ".join(name.strip() for name in package["license"].split("/"))}],
    }
    for package in linked()
]
distribution = platform.freedesktop_os_release()["ID"]
for record in (root / "var/lib/dpkg/status.d").iterdir():
    fields = dict(line.split(": ", 1) for line in record.read_text().splitlines() if ": " in line and not line.startswith(" "))
    name, release = fields["Package"], fields["Version"]
    purl = f"pkg:deb/{distribution}/{quote(name)}@{quote(release)}?arch={fields['Architecture']}"
    components.append({"type": "library", "name": name, "version": release, "purl": purl, "description": "Only in the image"})
components.sort(key=lambda component: component["purl"])
metadata = {"component": {"type": "application", "name": "cirrus", "version": version}}
json.dump({"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "metadata": metadata, "components": components}, sys.stdout, indent=1)
