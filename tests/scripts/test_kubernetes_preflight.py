"""The check that comes before the Kubernetes tests build or download anything."""

import subprocess
from pathlib import Path

import pytest

PREFLIGHT = Path(__file__).parents[1] / "kubernetes/preflight"


@pytest.mark.parametrize(
    ("cgroups", "code"),
    [("4:memory:/a\n2:cpu,cpuacct:/\n0::/\n", 0), ("0::/user.slice\n", 1), ("1:net_cls:/\n0::/memory\n", 1)],
)
def test_only_cgroups_v1_pass(tmp_path, cgroups, code):
    file = tmp_path / "cgroup"
    file.write_text(cgroups)

    done = subprocess.run([PREFLIGHT, file], capture_output=True, text=True, check=False)

    assert done.returncode == code
    assert ("need cgroups v1" in done.stderr) == bool(code)
