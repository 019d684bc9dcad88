"""Makes an image of one layer from a directory, with the settings in the last stage of the Containerfile. Prints the archive's path.

Usage: image.py ROOT VERSION LEVEL DIRECTORY

The archive is an OCI image layout, with the file manifest.json that older versions of `docker load` need. The same files give the same bytes.
The usual tools for images are not used, since they need a daemon or user namespaces.
"""

import gzip
import hashlib
import io
import json
import platform
import shlex
import sys
import tarfile
from pathlib import Path

root, version, level, directory = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), Path(sys.argv[4])
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
MEDIA_TYPE = "application/vnd.oci.image."


def health_check(text):
    options, command = text.split(" CMD ")
    check = {"Test": ["CMD", *json.loads(command)]}
    for option in options.split():
        name, seconds = option.removeprefix("--").split("=")
        check[name.title().replace("-", "")] = int(seconds.removesuffix("s")) * 10**9
    return check


def settings():
    stage = (Path(__file__).parent / "Containerfile").read_text().split("\nFROM scratch\n")[1]
    readers = {
        "LABEL": ("Labels", lambda text: dict(pair.split("=", 1) for pair in shlex.split(text))),
        "ENV": ("Env", shlex.split),
        "USER": ("User", str),
        "WORKDIR": ("WorkingDir", str),
        "VOLUME": ("Volumes", lambda text: {path: {} for path in text.split()}),
        "EXPOSE": ("ExposedPorts", lambda text: {f"{port}/tcp": {} for port in text.split()}),
        "HEALTHCHECK": ("Healthcheck", health_check),
        "ENTRYPOINT": ("Entrypoint", json.loads),
        "CMD": ("Cmd", json.loads),
    }
    config = {}
    for line in stage.replace("\\\n", "").splitlines():
        instruction, _, text = line.partition(" ")
        if instruction not in ("", "#", "COPY"):
            name, read = readers[instruction]
            config[name] = read(text)
    config["Labels"]["org.opencontainers.image.version"] = version
    return config


def layer(user):
    """Returns the files as a tar archive. The image's user owns what is in /var/lib, and root everything else."""

    def without_this_machine(entry):
        entry.uid, entry.gid = int(user.split(":")[0]) if entry.name.startswith("var/lib/cirrus") else 0, 0
        entry.uname = entry.gname = ""
        entry.mtime = 0
        return entry

    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for path in sorted(root.iterdir()):
            archive.add(path, path.name, filter=without_this_machine)
    return packed.getvalue()


files = {}


def digest(contents):
    return "sha256:" + hashlib.sha256(contents).hexdigest()


def path_of(descriptor):
    return "blobs/" + descriptor["digest"].replace(":", "/")


def add_blob(kind, contents):
    descriptor = {"mediaType": MEDIA_TYPE + kind, "digest": digest(contents), "size": len(contents)}
    files[path_of(descriptor)] = contents
    return descriptor


def encode(value):
    return json.dumps(value).encode()


config = settings()
tar = layer(config["User"])
system = {"architecture": ARCHITECTURE, "os": "linux"}
layer_blob = add_blob("layer.v1.tar+gzip", gzip.compress(tar, level, mtime=0))
config_blob = add_blob("config.v1+json", encode({**system, "config": config, "rootfs": {"type": "layers", "diff_ids": [digest(tar)]}}))
manifest = {"schemaVersion": 2, "mediaType": MEDIA_TYPE + "manifest.v1+json", "config": config_blob, "layers": [layer_blob]}
# Podman and containerd take the image's name from the annotation, and Docker from manifest.json.
# With a host in the name, all of them agree on it, and none ever pulls a stranger's image instead.
name = f"localhost/cirrus:{version}"
listed = {**add_blob("manifest.v1+json", encode(manifest)), "platform": system, "annotations": {"org.opencontainers.image.ref.name": name}}
files["index.json"] = encode({"schemaVersion": 2, "mediaType": MEDIA_TYPE + "index.v1+json", "manifests": [listed]})
files["manifest.json"] = encode([{"Config": path_of(config_blob), "RepoTags": [name], "Layers": [path_of(layer_blob)]}])
files["oci-layout"] = encode({"imageLayoutVersion": "1.0.0"})

target = directory / f"cirrus-{version}-linux-{platform.machine()}.oci.tar"
with tarfile.open(target, "w") as archive:
    for path, contents in sorted(files.items()):
        entry = tarfile.TarInfo(path)
        entry.size = len(contents)
        archive.addfile(entry, io.BytesIO(contents))
print(target)
