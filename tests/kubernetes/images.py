"""Images of this machine's programs, because the lab can pull nothing."""

import gzip
import hashlib
import json
import re
import shutil
import tempfile
from pathlib import Path

from framework import run

REPOSITORY = "lab.test/kodiak"
#: BusyBox and curl. It is also the pods' sandbox image.
TOOLS = "lab.test/tools:1"
#: As in the Dockerfile.
KODIAK_CONFIG = {
    "Env": ["KODIAK_CONTAINER=1", "KODIAK_DATA=/data", "PATH=/bin"],
    "User": "10001:10001",
    "Entrypoint": ["kodiak"],
}


def ctr(*arguments):
    return run("ctr", "--namespace=k8s.io", "images", *arguments).stdout


def load_tools():
    _assemble(TOOLS, "curl", "/usr/bin/curl", {"Env": ["PATH=/bin"], "Cmd": ["sleep", "2147483647"]})


def load_binary(binary, tag):
    _assemble(f"{REPOSITORY}:{tag}", "kodiak", binary, KODIAK_CONFIG)


def load_archive(archive, tag):
    """Loads the output of `make image`."""
    with tempfile.NamedTemporaryFile() as plain, gzip.open(archive) as packed:
        shutil.copyfileobj(packed, plain)
        plain.flush()
        ctr("import", plain.name)
    # The image has several names.
    [name, *_] = [it for it in ctr("list", "--quiet").split() if "kodiak:" in it and not it.startswith(REPOSITORY)]
    ctr("tag", name, f"{REPOSITORY}:{tag}")


def _assemble(image, name, program, config):
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        _install(folder / "root", name, program)
        run("tar", "-cf", folder / "layer", "-C", folder / "root", ".")
        with (folder / "layer").open("rb") as layer:
            digest = hashlib.file_digest(layer, "sha256").hexdigest()

        description = {
            "os": "linux",
            "architecture": run("dpkg", "--print-architecture").stdout.strip(),
            "config": config,
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        (folder / "config").write_text(json.dumps(description))
        manifest = {"Config": "config", "RepoTags": [image], "Layers": ["layer"]}
        (folder / "manifest.json").write_text(json.dumps([manifest]))
        run("tar", "-cf", folder / "image", "-C", folder, "manifest.json", "config", "layer")
        ctr("import", folder / "image")


def _install(root, name, program):
    busybox = shutil.which("busybox")
    (root / "bin").mkdir(parents=True)
    run("strip", "-o", root / "bin" / name, program)
    shutil.copy(busybox, root / "bin")
    for applet in set(run(busybox, "--list").stdout.split()) - {"busybox"}:
        (root / "bin" / applet).symlink_to("busybox")

    # ldd fails for a static BusyBox.
    libraries = set(re.findall(r"(/\S+) \(0x", run("ldd", program, busybox, check=False).stdout))
    run("cp", "--dereference", "--parents", *libraries, "/etc/ssl/certs/ca-certificates.crt", root)
