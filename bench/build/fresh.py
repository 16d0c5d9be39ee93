#!/usr/bin/env python3
"""Compares the first builds of two commits: bench/build/fresh.py BEFORE [AFTER]

Each is built in an empty folder as `make up` does, and then as `make test` does. RocksDB is compiled once, and counts
for both. Downloads do not count. A shared host changes its speed within minutes, so the two builds run at the same
time, each on half of the cores. The longest chain is how long `make up` would take if no crate waited for a core.
It comes from `cargo build --timings`, so nothing else may run meanwhile.
"""

import argparse
import json
import os
import re
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]


@dataclass
class Package:
    """The seconds of one package's steps. Dependent libraries can start after `metadata`."""

    build_script: float = 0
    metadata: float = 0
    total: float = 0


def cpu_seconds(*command: str | Path, folder: Path, **variables: str) -> float:
    with subprocess.Popen(command, cwd=folder, env=os.environ | variables) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise subprocess.CalledProcessError(os.waitstatus_to_exitcode(status), command)
    return usage.ru_utime + usage.ru_stime


def read_timings(tree: Path) -> dict[tuple[str, str], Package]:
    report = (tree / "target/cargo-timings/cargo-timing.html").read_text()
    match = re.search(r"const UNIT_DATA = (\[.*?\n\]);", report, re.DOTALL)
    assert match, "Cargo's report has another format"

    packages: dict[tuple[str, str], Package] = {}
    for unit in json.loads(match[1]):
        package = packages.setdefault((unit["name"], unit["version"]), Package())
        if "build" in unit["target"]:
            package.build_script += unit["duration"]
            continue
        frontend = dict(unit["sections"] or []).get("frontend")
        # A library that build scripts use too is compiled twice, side by side.
        package.metadata = max(package.metadata, frontend["end"] if frontend else unit["duration"])
        package.total = max(package.total, unit["duration"])
    return packages


def longest_chain(tree: Path) -> float:
    timings = read_timings(tree)
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--locked", "--format-version=1"], cwd=tree))
    described = {package["id"]: package for package in metadata["packages"]}
    built = {key: timings[name] for key, it in described.items() if (name := (it["name"], it["version"])) in timings}
    edges = {node["id"]: [it for it in node["deps"] if it["pkg"] in built] for node in metadata["resolve"]["nodes"]}

    def dependencies(key: str, kind: str | None) -> list[str]:
        return [it["pkg"] for it in edges[key] if any(edge["kind"] == kind for edge in it["dep_kinds"])]

    def is_linked(key: str) -> bool:
        targets: list[Any] = described[key]["targets"]
        return described[key]["name"] == "kodiak" or any("proc-macro" in target["kind"] for target in targets)

    @cache
    def start(key: str) -> float:
        script = max(map(finish, dependencies(key, "build")), default=0) + built[key].build_script
        wait = finish if is_linked(key) else usable
        return max([script, *map(wait, dependencies(key, None))])

    def usable(key: str) -> float:
        return finish(key) if is_linked(key) else start(key) + built[key].metadata

    @cache
    def finish(key: str) -> float:
        """When the package and everything below it have their machine code."""
        return max([start(key) + built[key].total, *map(finish, dependencies(key, None))])

    return max(map(finish, built))


def export(commit: str, tree: Path) -> None:
    tree.mkdir()
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "--extract", "--directory", tree], input=archive, check=True)
    subprocess.run(["cargo", "fetch", "--locked"], cwd=tree, check=True)


def variables_for(tree: Path) -> dict[str, str]:
    return {
        "KODIAK_CACHE": str(tree.parent / "cache"),
        "CARGO_TARGET_DIR": str(tree / "target"),
        "CARGO_BUILD_JOBS": str(max(1, len(os.sched_getaffinity(0)) // 2)),
    }


def build_server(tree: Path) -> float:
    """Returns the CPU seconds of the command that `make server` would run."""
    recipe = subprocess.check_output(["make", "--dry-run", "server"], cwd=tree, text=True)
    [command] = [line for line in recipe.splitlines() if line.startswith("scripts/build ")]
    return cpu_seconds(*command.split(), "--timings", folder=tree, **variables_for(tree))


def build_tests(tree: Path) -> float:
    return cpu_seconds("make", "dev", folder=tree, **variables_for(tree))


def print_row(title: str, before: float, after: float) -> None:
    print(f"| {title} | {before:,.0f} | {after:,.0f} | {after / before:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("before")
    parser.add_argument("after", nargs="?", default="HEAD")
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory(dir="/var/tmp") as name, ThreadPoolExecutor(2) as pool:
        folder = Path(name)
        trees = [folder / "before", folder / "after"]
        export(arguments.before, trees[0])
        export(arguments.after, trees[1])

        script = '. scripts/env.sh && scripts/rocksdb "$ROCKSDB_LIB_DIR"'
        rocksdb = cpu_seconds("sh", "-c", script, folder=trees[1], KODIAK_CACHE=str(folder / "cache"))
        server = [rocksdb + seconds for seconds in pool.map(build_server, trees)]

        print("| | Before | After | Ratio |\n| --- | ---: | ---: | ---: |")
        print_row("`make up`, CPU seconds", *server)
        print_row("Of those, RocksDB", rocksdb, rocksdb)
        print_row("Its longest chain, seconds", *map(longest_chain, trees))
        print_row("The build of `make test`, CPU seconds", *pool.map(build_tests, trees))


if __name__ == "__main__":
    main()
