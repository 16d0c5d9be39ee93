"""One wrong clock deletes nothing and leaves no trace, and a long time off harms nothing."""

import time
from datetime import UTC, datetime, timedelta

import pytest
from nodes import wait_until
from stores import DAY, advice, assert_stored, cluster, fault, faulty, fill, metric, swift


def store_perishables(node):
    """Returns the paths of a version that is locked for five days, and of an object that expires then."""
    lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": datetime.now(UTC) + timedelta(5)}
    node.s3().create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    version = node.s3().put_object(Bucket="locked", Key="key", Body=b"kept", **lock)["VersionId"]
    swift(node)("PUT", "/plain")
    swift(node)("PUT", "/plain/expiring", headers={"X-Delete-After": str(5 * DAY)})
    return f"/locked/key?version-id={version}", "/plain/expiring"


def date_of_a_write(node):
    """In days from now."""
    swift(node)("PUT", "/plain/dated")
    return round((float(swift(node)("HEAD", "/plain/dated").headers["X-Timestamp"]) - time.time()) / DAY, 2)


def test_a_single_node_pauses_expiry_after_a_jump(new_node):
    node = new_node()
    locked, expiring = store_perishables(node.up("--devices", 1, **faulty(node)))
    fault(node, clock=-10 * DAY)
    wait_until("the node notices", lambda: "jumped 10days back" in advice(node))
    swift(node)("PUT", expiring, headers={"X-Delete-After": str(5 * DAY)})
    swift(node)("PUT", "/plain/due", headers={"X-Delete-After": "3"})
    fault(node, clock=10 * DAY)
    wait_until("the node notices", lambda: "jumped 10days ahead" in advice(node))
    wait_until("the expirer has run", lambda: "due" not in swift(node)("GET", "/plain").text)
    node.stop()
    node.up(**faulty(node))
    assert swift(node).send("GET", expiring).ok and not swift(node).send("DELETE", locked).ok
    assert metric(node, "kodiak_clock_suspect") == 1

    node.cli("clock", "confirm")
    wait_until("the object expires", lambda: swift(node)("GET", "/plain").text == "")
    swift(node)("DELETE", locked)


@pytest.mark.long
@pytest.mark.parametrize("when", ["running", "restarted", "first to start"])
def test_a_fast_member_uses_the_time_of_the_majority(new_node, when):
    # In lifecycle rules a day has eight seconds, so the job runs often. The rule is due after a real week.
    fast, *others = nodes = cluster(new_node, sections=[("proxy.lifecycle", {"day": 8})])
    (locked, expiring), s3 = store_perishables(fast), others[0].s3()
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 7 * DAY // 8}}]}
    objects = {}
    for bucket in [f"logs{number}" for number in range(24)]:
        objects |= fill(fast, bucket, count=1)
        s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration=rules)
    stopped = {"running": [], "restarted": [fast], "first to start": nodes}[when]
    for node in stopped:
        node.stop()
    fault(fast, clock=10 * DAY)
    for node in stopped:
        node.up(**faulty(node))

    wait_until("the node is overruled", lambda: "n1: the system clock is 10days ahead" in advice(others[0]))
    scans = metric(fast, "kodiak_job_passes_total", "lifecycle")
    wait_until("it has applied the rules", lambda: metric(fast, "kodiak_job_passes_total", "lifecycle") > scans)
    assert not swift(fast).send("DELETE", locked).ok and swift(fast).send("GET", expiring).ok
    assert_stored(others[0], objects)
    assert date_of_a_write(fast) == 0 and fast.s3().list_buckets()
    assert "ahead" in fast.cli("clock", "confirm", check=False).stderr

    fault(fast, clock=0)
    wait_until("the warning ends", lambda: "clock" not in advice(fast))
    fast.kill()
    assert [date_of_a_write(node) for node in [fast.up(), *others]] == [0, 0, 0]


@pytest.mark.long
def test_a_certificate_from_the_future_is_replaced(new_node):
    first, _, fast = cluster(new_node)
    store_perishables(first)
    fast.stop()
    fault(fast, clock=400 * DAY)
    fast.up(**faulty(fast))
    wait_until("the node says that it is alone", lambda: "no majority of nodes" in fast.log_text())
    fault(fast, clock=0)
    first.cli("cluster", "watch")
    wait_until("it serves again", lambda: swift(fast).send("PUT", "/plain/dated").ok)
    assert date_of_a_write(fast) == 0


@pytest.mark.long
def test_a_certificate_that_cannot_be_saved_is_renewed_all_the_same(new_node):
    nodes = cluster(new_node)
    objects = fill(nodes[0])
    [certificate] = nodes[0].folder.rglob("node.pem")
    saved = certificate.read_text()
    fault(nodes[0], full=certificate)

    for node in nodes:
        fault(node, clock=21 * DAY)
    wait_until("it is renewed", lambda: all("renewed the node certificate" in node.log_text() for node in nodes))
    for node in nodes:
        node.stop()
        fault(node, clock=31 * DAY)
    for node in nodes[:2]:
        node.up(**faulty(node))

    wait_until("the two nodes form a quorum", lambda: swift(nodes[0]).send("PUT", "/renewed").ok)
    assert_stored(nodes[0], objects)
    assert certificate.read_text() == saved


@pytest.mark.long
def test_a_node_is_drained_after_eight_days_off(new_node):
    nodes = cluster(new_node, 4)
    objects = fill(nodes[0])
    wait_until("repair has run", lambda: all((node.folder / "d1/tombstones-kept.json").exists() for node in nodes))
    for node in nodes:
        node.stop()
        fault(node, clock=8 * DAY)
    for node in nodes:
        node.up(**faulty(node))
    nodes[0].cli("node", "drain", "n4")
    nodes[0].cli("cluster", "watch")
    nodes[0].cli("node", "remove", "n4")
    assert_stored(nodes[0], objects)
    assert not [node.name for node in nodes if "keeps handoffs" in node.log_text()]


@pytest.mark.long
def test_tombstones_wait_for_a_device_that_could_bring_objects_back(new_node):
    *others, away = cluster(new_node, 4, sections=[("storage.repair", {"reclaim_age": 2})])
    objects = fill(away, count=12)
    others[0].kill()
    # The remaining device of each partition now holds a handoff.
    objects |= fill(away, count=40)
    away.kill()
    others[0].up()
    for path in objects:
        wait_until("it is deleted", lambda path=path: swift(others[1]).send("DELETE", path).status_code in (204, 404))
    wait_until("some are due", lambda: sum(metric(it, "kodiak_job_waiting_total", "tombstones") for it in others) > 20)
    assert sum(metric(node, "kodiak_repair_reclaimed_total") for node in others) == 0

    away.up().cli("cluster", "watch")
    wait_until("they are reclaimed", lambda: sum(metric(node, "kodiak_repair_reclaimed_total") for node in others))
    assert {swift(away).send("GET", path).status_code for path in objects} == {404}
