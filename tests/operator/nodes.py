"""The names of tests/framework under which older tests import them. New tests import `framework`."""

import sys
from pathlib import Path

# A benchmark imports this module without pytest, and so without the path that pytest.ini adds.
sys.path.append(str(Path(__file__).resolve().parents[1]))

from framework import FREE_PORT, TIMEOUT, Api, Node, kodiak, log_in, psql, wait_until, wait_until_available  # noqa: E402

__all__ = ["FREE_PORT", "TIMEOUT", "Api", "Node", "kodiak", "log_in", "psql", "wait_until", "wait_until_available"]
