"""The background jobs of a node, as its metrics report them."""

import contextlib
import re

from framework import Node, wait_until

#: Seconds after a start by which every job is due. The audit of chunks is the last.
FIRST_PASS = 3601
#: These jobs poll a queue every few seconds, and record a pass only if it has work.
QUEUES = {"expire", "totals", "free", "reap", "rows"}
PASSES = re.compile(r'kodiak_job_passes_total\{job="(?P<job>.*)",device="(?P<disk>.*)"\}')


def metrics(node: Node) -> dict[str, float]:
    lines = [line.rpartition(" ") for line in node.health("/metrics").text.splitlines() if line.startswith("kodiak_")]
    return {name: float(value) for name, _, value in lines}


def wait_for_clock(node: Node) -> None:
    """Without a confirmed time, a pass deletes nothing. A member that cannot reach the others never gets one."""
    with contextlib.suppress(AssertionError):
        wait_until("the clock is confirmed", lambda: metrics(node).get("kodiak_clock_suspect") == 0, 5, interval=0.5)


def wait_for_jobs(node: Node) -> dict[str, float]:
    """Waits until each job of each working disk has ended a pass, and returns the node's metrics."""

    def due() -> list[str]:
        nonlocal values
        values = metrics(node)
        jobs = [match for name in values if (match := PASSES.fullmatch(name)) and match["job"] not in QUEUES]
        assert jobs, "the node reports no jobs"
        jobs = [job for job in jobs if not values.get(f'kodiak_device_failed{{device="{job["disk"]}"}}')]
        waiting = [f"{job['job']} on {job['disk']}" for job in jobs if values[job[0]] == 0]
        return waiting if has_audited_chunks(node, values) else [*waiting, "the audit of chunks"]

    values: dict[str, float] = {}
    wait_until(f"the jobs of {node.name} have run", due, accept=lambda jobs: not jobs, interval=0.2)
    return values


def has_audited_chunks(node: Node, values: dict[str, float]) -> bool:
    """Also true if the audit has failed, or the node's services do not run."""
    log = node.log_text().rpartition("storage node opened")[2]
    has_services = "control plane running" in log
    return not has_services or "kodiak_chunks_unlisted" in values or "failed to delete unreferenced chunks" in log
