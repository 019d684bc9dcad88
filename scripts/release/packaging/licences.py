"""Prints the licences of everything that is linked into the binary: most of them must accompany every copy."""

import json
import sys
from collections import defaultdict
from pathlib import Path

from dependencies import linked


def texts(folder):
    """The licence texts of a crate, and of the C and C++ libraries that it contains."""
    for place in [folder, *folder.glob("*/"), *folder.glob("*/*/")]:
        if not place.is_dir() or place.name in ("examples", "programs", "tests"):
            continue
        files = sorted(place.iterdir())
        # Prefer LICENSE: in RocksDB and zstd, COPYING is the GPL, which is only an alternative.
        for names in [("LICENSE", "LICENCE", "NOTICE"), ("COPYING", "UNLICENSE")]:
            found = [file for file in files if file.is_file() and file.name.upper().startswith(names)]
            if found:
                yield from (file.read_text(errors="replace").strip() for file in found)
                break


users = defaultdict(list)
for package in sorted(linked(), key=lambda package: (package["name"], package["version"])):
    name = f"{package['name']} {package['version']} ({package['license']})"
    # Some crates have no licence file. For these, only list the name and the licence.
    for text in dict.fromkeys(texts(Path(package["manifest_path"]).parent)) or [""]:
        users[text].append(name)
if len(users) < 10:
    sys.exit("licences.py: cargo names hardly any dependency")
# The console's build lists the packages in its bundle. Without that build, the binary has none of them.
console = Path(__file__).parents[3] / "crates/clients/console/dist/.licences.json"
for name, text in json.loads(console.read_text()) if console.exists() else []:
    users[text].append(name)
print("Cirrus contains the following software.")
for text, names in users.items():
    print("\n" + "=" * 100 + "\n" + "\n".join(names) + ("\n\n" + text if text else ""))
