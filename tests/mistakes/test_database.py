"""A cluster's PostgreSQL database is wrong. A standalone node's SQLite database is one of the files."""

import pytest
from mistakes import WrongDatabase, WrongDatabaseUrl
from trial import check

pytestmark = [
    pytest.mark.parametrize("change", ["emptied", "older", "other-cloud"]),
    pytest.mark.parametrize("cloud", ["cluster"], indirect=True),
]


@pytest.fixture(autouse=True)
def other_cloud(cloud):
    """It is built in the folder of the cases, so not while one of them runs."""
    return cloud.other


def test_a_wrong_database_for_all_nodes(cloud, change):
    check(cloud, WrongDatabase(change))


def test_a_wrong_database_for_one_node(cloud, change):
    check(cloud, WrongDatabaseUrl(change))
