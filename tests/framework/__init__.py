"""Kodiak nodes and clusters on loopback, for every Python suite. README.md has an example.

A test meets the parts in this order: `Sandbox` owns a folder and the nodes in it, `Node` and `Cluster` run Kodiak,
`Api` sends requests, and `wait_until` waits for their effects. `fixtures` offers them to pytest.
"""

from .api import Api, log_in, wait_until_available
from .cluster import Cluster
from .command import kodiak, psql, run
from .laptop import Laptop
from .node import Node
from .ports import FREE_PORT, ReservedPort
from .sandbox import Sandbox
from .wait import TIMEOUT, wait_until

__all__ = [
    "FREE_PORT",
    "TIMEOUT",
    "Api",
    "Cluster",
    "Laptop",
    "Node",
    "ReservedPort",
    "Sandbox",
    "kodiak",
    "log_in",
    "psql",
    "run",
    "wait_until",
    "wait_until_available",
]
