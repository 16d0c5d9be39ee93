"""Each kind of file is wrong in each way. conftest.py discovers the cases."""

from trial import check


def test_a_wrong_file(cloud, wrong_file):
    check(cloud, wrong_file)
