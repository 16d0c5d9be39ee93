"""Writes drop-in files, and reads `kodiak config`."""

import json
import shutil
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

from framework import Node

STORE_ONLY = ("--services", "none", "--devices", 1)


def drop_in(node: Node, text: str, name: str = "site.toml") -> Path:
    file = node.folder / "kodiak.d" / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


def mount(folder: Path, text: str) -> dict[str, str]:
    """Creates or updates a ConfigMap volume as the kubelet does. Returns the variable that names it."""
    folder.mkdir(exist_ok=True)
    old = list(folder.glob("..2*"))
    generation = Path(mkdtemp(prefix="..2027_", dir=folder))
    (generation / "site.toml").write_text(text)
    (folder / "..data_tmp").symlink_to(generation.name)
    (folder / "..data_tmp").rename(folder / "..data")
    if old:
        shutil.rmtree(old[0])
    else:
        (folder / "site.toml").symlink_to("..data/site.toml")
    return {"KODIAK_CONFIG_DIRS": str(folder)}


def effective(node: Node, **environment: str) -> dict[str, tuple[Any, str]]:
    """Each key's value and source. A file is named without its directory."""
    rows = json.loads(node.cli("config", "--json", check=True, **environment).stdout)["settings"]
    return {row["key"]: (row["value"], row["source"].rpartition("/")[2]) for row in rows}


def refusal(node: Node, *command: object, **environment: str) -> str:
    done = node.cli(*command, check=False, **environment)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stderr
