"""Without a mistake, nothing is noticed and the jobs do delete. Otherwise the other cases would prove nothing."""

import pytest
from mistakes import Mistake
from trial import check


@pytest.mark.parametrize("cloud", ["standalone", "cluster"], indirect=True)
def test_the_weeks_are_enough_to_collect_an_orphan(cloud):
    trial = check(cloud, Mistake())

    assert trial.effects == []
    assert sum(node.get("kodiak_garbage_blocks_total", 0) for node in trial.metrics) > 0
    assert any("kodiak_chunks_unlisted" in node for node in trial.metrics)


@pytest.mark.parametrize("cloud", ["one-disk", "one-disk-crashed", "two-disks-crashed"], indirect=True)
def test_nothing_is_noticed_without_a_mistake(cloud):
    assert check(cloud, Mistake()).effects == []
