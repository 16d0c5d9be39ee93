#!/usr/bin/env python3
"""Runs the loads whose profile scripts/pgo-build optimises for: train.py INSTRUMENTED-PROGRAMS OUTPUT-FOLDER

The compiler optimises everything else in the object plane for size, so each common path needs a load here.
"""

import os
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import encrypted
import floods
import layouts
import quiet
import rounds
from driver import Driver, Limits
from hosts import Host
from kodiak import NODES, Kodiak
from kodiak_erasure import KodiakDegraded
from loads import CONCURRENCY, KIB, MIB, SERIAL_PUT, Load, Operation
from signed import S3Endpoint
from stores import Start

LIMITS = Limits(seconds=0.5, put_bytes=64 * MIB)
SIZES = (4 * KIB, 64 * KIB, 8 * MIB)


def common_loads() -> Iterator[Load]:
    for size in SIZES:
        for operation in Operation.PUT, Operation.FIRST_GET, Operation.GET, Operation.MIXED:
            yield Load(operation, size, CONCURRENCY[size])
    yield Load(Operation.LIST, 4 * KIB, 4)


def sdk_loads(https: bool) -> Iterator[Load]:
    """The AWS SDKs add checksums, and send large objects in parts."""
    for size in 4 * KIB, 8 * MIB:
        for operation in Operation.PUT, Operation.GET:
            yield Load(operation, size, CONCURRENCY[size], https, crc32=True)
    yield Load(Operation.MULTIPART, 16 * MIB, 4, https)
    yield Load(Operation.RANGE, 8 * MIB, 8, https, crc32=True)


def run_loads(driver: Driver, *loads: Load) -> None:
    for load in loads:
        driver.measure(load)


def contend(driver: Driver) -> None:
    """Writes and reads in a second bucket meanwhile, which the fair queues treat differently."""
    s3 = S3Endpoint.read(driver.folder)
    s3.request("PUT", f"/{quiet.BUCKET}")
    probes = [quiet.ObjectProbe(name, 0.005, s3) for name in ("put", "get")]
    for flood in "put-512", "put-large":
        floods.run(driver, floods.FLOODS[flood], LIMITS.seconds, probes)


def train(programs: Path) -> None:
    plan = rounds.Plan(programs / "kodiak-bench", programs, stores=[], scenarios=[], rounds=1, limits=LIMITS)
    kodiak = Kodiak(programs)

    def layout(name: str) -> Start:
        rounds.note(f"Training: {layouts.TITLES[name]}")
        return layouts.starter(kodiak, name, dict.fromkeys(NODES, Host()), volumes=False)

    with rounds.started(plan, layout("disk")) as driver:
        run_loads(driver, *common_loads(), *sdk_loads(https=False), SERIAL_PUT)
        run_loads(replace(driver, api="swift"), *(Load(Operation.MIXED, size, 8) for size in SIZES))
        contend(driver)

    for name in "nodes", "nodes-ec":
        with rounds.started(plan, layout(name)) as driver:
            run_loads(driver, *common_loads())
            contend(driver)

    rounds.note("Training: 4+2 with a disk missing")
    with rounds.started(plan, KodiakDegraded(programs).start) as driver:  # type: ignore[no-untyped-call]
        run_loads(driver, *common_loads())

    rounds.note("Training: HTTPS, versioning and encryption")
    with rounds.started(plan, lambda *place: dict(kodiak.start(*place, "--tls", "--services", "none"))) as driver:
        driver.write_first_object()
        encrypted.configure(driver)
        run_loads(driver, *sdk_loads(https=True))


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    programs, output = (Path(argument).resolve() for argument in sys.argv[1:])
    os.environ["LLVM_PROFILE_FILE"] = str(output / "%m.profraw")
    train(programs)


if __name__ == "__main__":
    main()
