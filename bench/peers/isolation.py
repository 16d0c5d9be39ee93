"""Moves a run into a network of its own, with a namespace for each node of the three-node parts."""

import contextlib
import os
from dataclasses import replace

import hosts
import install
from kodiak import NODES
from loads import THREE_NODES
from rounds import SETUP_ERRORS, Plan, needs_disk_limit, note


def obstacle() -> str | None:
    if os.geteuid():
        return "its network namespaces need root"
    try:
        install.packages("iproute2")
        install.output_of("unshare", "--net", "--mount", "ip", "link", "add", "type", "veth")
    except SETUP_ERRORS as error:
        return f"cannot create network namespaces: {error}"
    return None


def enter(plan: Plan) -> Plan:
    """Restarts the program without a route out, so stores and clients must already be installed."""
    if not any(part in THREE_NODES for part in plan.parts):
        return plan
    if reason := obstacle():
        message = f"Skipped the three-node parts (`replicated` and `erasure`): {reason}."
        note(message)
        print(f"{message}\n")
        return replace(plan, parts=[part for part in plan.parts if part not in THREE_NODES])
    if needs_disk_limit(plan):
        # The rounds report a missing fio.
        with contextlib.suppress(*SETUP_ERRORS):
            install.packages("fio")
    os.environ["no_proxy"] = "*"
    return replace(plan, hosts=hosts.namespaces(NODES))  # type: ignore[no-untyped-call]
