"""Measures Kodiak and other stores under the same loads on this host.

parts:
  basic       a plain bucket on every store
  encrypted   kodiak and minio: a versioned bucket with SSE-S3 over HTTPS
  replicated  kodiak and minio: three nodes, each in a network namespace (needs root)
  erasure     the same with two devices on each node, and 4+2 erasure coding in both stores
  clients     kodiak and minio: aws s3 sync, restic and DuckDB

Only three nodes leave loopback. All data is on the same file system. Single nodes have one device and one
replica. kodiak-ec has six nodes with 4+2 erasure coding, and minio-ec has six drives in one process with EC:2.
kodiak-disks has 4+2 on six devices in one process, and kodiak-degraded the same with one missing.
kodiak-3 and swift-3 have three replicas.

Kodiak always uses TLS between nodes, and minio uses plain HTTP. minio-tls uses TLS between nodes, which also
requires HTTPS of its clients. It is therefore compared with kodiak-https, whose clients use HTTPS too.
These two stores run only in the parts replicated and erasure.

Prints Markdown tables, and writes peers.json and peers.svg. Exits with 1 if anything failed.

examples:
  bench/peers/run target/release
  bench/peers/run target/release --parts replicated,clients --merge
  bench/peers/run target/release --stores kodiak,minio --loads get --sizes 8MiB --rounds 1
  bench/peers/run target/release --stores radosgw,swift --merge
  bench/peers/run --report --details
"""

import argparse
import signal
import sys
from dataclasses import replace
from pathlib import Path

import chart
import client_rounds
import install
import isolation
import loads
import probes
import rounds
import stores
import tables
from driver import Limits
from loads import Part
from results import Results


def create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="bench/peers/run", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("programs", type=Path, nargs="?", help="folder with kodiak and kodiak-bench")
    add("--stores", default=",".join(stores.DEFAULT),
        help=f"any of {', '.join(stores.catalog(Path(), None))} (default: %(default)s)")
    add("--before", type=Path, metavar="PATH", help="another kodiak binary, measured as the store `before`")
    add("--parts", help=f"any of {', '.join(Part)} (default: all, but no clients with --loads or --sizes)")
    add("--loads", help=f"all, or any of {', '.join(loads.names())} "
                        f"(default: {','.join(loads.DEFAULT_NAMES)} and the loads of the other parts)")
    add("--sizes", help=f"any of {', '.join(loads.show_size(size).replace(' ', '') for size in loads.CONCURRENCY)} "
                        "or all (default: 4KiB,8MiB,64MiB, but all with --loads)")
    add("--rounds", type=int, default=3, help="(default: %(default)s)")
    add("--seconds", type=float, default=5, help="time limit of each load (default: %(default)s)")
    add("--max-mib", type=int, default=6144,
        help="data limit of each PUT load, halved for clusters; cached GETs read half as much, up to 1 GiB "
             "(default: %(default)s)")
    add("--client-scale", type=float, default=1, metavar="FRACTION",
        help="share of the real clients' data to use, for a quick check (default: %(default)s)")
    add("--folder", type=Path, default="/var/tmp", help="where the stores keep their data (default: %(default)s)")
    add("--output", type=Path, default=install.ROOT / "bench-results", metavar="FOLDER",
        help="where peers.json and peers.svg go (default: bench-results)")
    add("--merge", action="store_true", help="add to the existing peers.json, replacing loads that are measured again")
    add("--report", action="store_true", help="measure nothing: print the tables and draw the chart from peers.json")
    add("--details", action="store_true", help="also print every figure of every store, with ranges")
    add("--hold", action="store_true", help="measure nothing: start each store, print its endpoints, wait for Enter")
    return parser


def choose(kind: str, text: str, known: list[str]) -> list[str]:
    names = known if text == "all" else list(dict.fromkeys(text.split(",")))
    if unknown := [name for name in names if name not in known]:
        raise ValueError(f"unknown {kind} {unknown[0]!r}; choose from {','.join(known)}")
    return names


def create_plan(given: argparse.Namespace) -> rounds.Plan:
    """Raises ValueError for invalid arguments."""
    if given.programs is None or not (given.programs / "kodiak-bench").is_file():
        raise ValueError("the first argument must be the folder with kodiak and kodiak-bench; `make build` creates it")
    if min(given.rounds, given.seconds, given.max_mib) <= 0:
        raise ValueError("--rounds, --seconds and --max-mib must be positive")
    if not 0 < given.client_scale <= 1:
        raise ValueError("--client-scale must be above 0 and at most 1")
    if not given.folder.is_dir():
        raise ValueError(f"--folder {given.folder} is not a folder")
    programs = given.programs.resolve()
    catalog = stores.catalog(programs, given.before and given.before.resolve())
    keys = choose("store", given.stores, list(catalog))
    if "before" in keys and not given.before:
        raise ValueError("the store `before` needs --before PATH")
    if given.before and "before" not in keys:
        keys.insert(1, "before")
    if "minio-tls" in keys and "kodiak" in keys and "kodiak-https" not in keys:
        keys.insert(keys.index("minio-tls"), "kodiak-https")
    chosen = [catalog[key] for key in keys]
    names = choose("load", given.loads, loads.names()) if given.loads else loads.default_names()
    sizes = list(loads.CONCURRENCY if given.loads or given.sizes else loads.DEFAULT_SIZES)
    if given.sizes and given.sizes != "all":
        sizes = list(map(loads.parse_size, given.sizes.split(",")))
    wanted = choose("part", given.parts or "all", list(Part))
    scenarios = [one for one in loads.select(names, sizes) if one.part in wanted
                 and any(store.cluster == one.cluster and any(map(store.supports, one.loads)) for store in chosen)]
    parts = list(dict.fromkeys(one.part for one in scenarios))
    clients = Part.CLIENTS in wanted if given.parts else not (given.loads or given.sizes)
    if clients and any(store.serves_clients for store in chosen):
        parts.append(Part.CLIENTS)
    if not parts:
        raise ValueError("none of these stores runs any of these loads at these sizes")
    limits = Limits(given.seconds, given.max_mib * loads.MIB)
    return rounds.Plan(programs / "kodiak-bench", given.folder.resolve(), chosen, scenarios, given.rounds, limits,
                       parts)


def read_results(path: Path) -> Results:
    try:
        return Results.read(path)
    except (OSError, ValueError) as error:
        sys.exit(f"Cannot read {path}: {error}")


def report(results: Results, given: argparse.Namespace) -> None:
    print(tables.markdown(results, given.details))
    path = given.output / "peers.svg"
    if svg := chart.draw(results):
        path.write_text(svg)
        rounds.note(f"Wrote {path}")
    else:
        path.unlink(missing_ok=True)


def hold(plan: rounds.Plan) -> None:
    for store in (store for store in plan.stores if not store.three_nodes_only):
        with rounds.running(plan, store, https=False) as driver:
            print(f"{store.server.name}: {driver.folder / 'endpoints.json'}")
            input("Press Enter to stop it. ")


def main() -> int:
    parser = create_parser()
    given = parser.parse_args()
    path = given.output / "peers.json"
    if given.report:
        report(read_results(path), given)
        return 0
    try:
        plan = create_plan(given)
    except ValueError as error:
        parser.error(str(error))
    earlier = read_results(path) if given.merge else Results()
    given.output.mkdir(parents=True, exist_ok=True)
    # Unwinds like Ctrl-C, so that the stores are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    results = Results(probes.describe_machine())
    rounds.note("Installing the stores, if they are missing")
    plan = replace(plan, stores=rounds.install_stores(plan.stores, results))
    try:
        if given.hold:
            hold(plan)
        else:
            clients = client_rounds.install_clients(results) if Part.CLIENTS in plan.parts else []
            plan = isolation.enter(plan)
            for part in plan.parts:
                rounds.note(f"Part: {part}")
                if part is Part.CLIENTS:
                    client_rounds.run(plan, clients, given.client_scale, results)
                else:
                    scenarios = [one for one in plan.scenarios if one.part is part]
                    rounds.run_rounds(replace(plan, scenarios=scenarios), results)
                if results.samples:
                    earlier.merged_with(results).write(path)
    except KeyboardInterrupt:
        return 130
    finally:
        if results.samples or results.clients:
            merged = earlier.merged_with(results)
            merged.write(path)
            report(merged, given)
            rounds.note(f"Wrote {path}")
    return 1 if results.errors or any(sample.error for sample in results.samples) else 0


if __name__ == "__main__":
    sys.exit(main())
