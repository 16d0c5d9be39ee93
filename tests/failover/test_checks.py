"""Each check accepts a correct history, and rejects one that differs from it in one response."""

import dataclasses
import math

import pytest

from .checks import REVOCATION_DELAY, violations
from .history import Action, Census, History, Kind, Operation, Outcome, Round, Service

OK, ABSENT, UNKNOWN = Outcome.OK, Outcome.ABSENT, Outcome.UNKNOWN
ITEMS = [Kind.OBJECT, Kind.RESOURCE, Kind.TOKEN]


def request(kind, action, began, outcome=OK, via="n1", **more):
    return Operation(kind, action, "x", via, began, began + 1, outcome, **more)


def attach(began, attachment, outcome=OK):
    return request(Kind.VOLUME, Action.ATTACH, began, outcome, attachment=attachment)


def flush(began, record, outcome=OK, attachment="a"):
    return request(Kind.VOLUME, Action.FLUSH, began, outcome, attachment=attachment, records=[(record, record + 1)])


def scan(began, *ranges):
    return request(Kind.VOLUME, Action.READ, began, records=list(ranges))


def only_violation(operations, rounds=()):
    [violation] = violations(operations, rounds)
    return violation


@pytest.mark.parametrize("kind", ITEMS)
@pytest.mark.parametrize("action", [Action.READ, Action.DELETE])
def test_an_acknowledged_create_must_be_found(kind, action):
    assert not violations([request(kind, Action.CREATE, 0), request(kind, action, 2)], [])
    assert not violations([request(kind, Action.CREATE, 0, UNKNOWN), request(kind, action, 2, ABSENT)], [])
    assert "was lost" in only_violation([request(kind, Action.CREATE, 0), request(kind, action, 2, ABSENT)])


def test_only_a_delete_that_has_begun_explains_an_absence():
    create = request(Kind.OBJECT, Action.CREATE, 0)
    read = request(Kind.OBJECT, Action.READ, 5, ABSENT)

    assert not violations([create, read, request(Kind.OBJECT, Action.DELETE, 5.5, UNKNOWN)], [])
    assert "was lost" in only_violation([create, read, request(Kind.OBJECT, Action.DELETE, 7)])


def test_wrong_content_is_a_violation():
    assert "wrong content" in only_violation([request(Kind.OBJECT, Action.READ, 0, Outcome.CORRUPT)])


@pytest.mark.parametrize("kind", ITEMS)
def test_an_acknowledged_delete_must_last(kind):
    late = request(kind, Action.READ, 2 + REVOCATION_DELAY)

    assert not violations([request(kind, Action.DELETE, 0, UNKNOWN), late], [])
    assert not violations([request(kind, Action.DELETE, 0), request(kind, Action.READ, 0.5)], [])
    assert "has returned" in only_violation([request(kind, Action.DELETE, 0), late])


def test_only_a_revocation_may_take_a_moment():
    def read_soon_after_delete(kind):
        return violations([request(kind, Action.DELETE, 0), request(kind, Action.READ, 1.1)], [])

    assert [kind for kind in ITEMS if not read_soon_after_delete(kind)] == [Kind.TOKEN]


def test_an_earlier_attachment_must_not_flush():
    first = attach(0, "a")

    assert not violations([first, attach(2, "", UNKNOWN), flush(4, 0)], [])
    assert not violations([first, attach(2, "b"), flush(2.5, 0), flush(4, 1, UNKNOWN), flush(4, 2, attachment="b")], [])
    assert "two writers" in only_violation([first, attach(2, "b"), flush(4, 0)])


def test_a_flushed_record_must_be_found():
    flushes = [flush(0, 0), flush(2, 1, UNKNOWN), flush(4, 2)]

    assert not violations([*flushes, scan(6, (0, 1), (2, 3))], [])
    assert not violations([*flushes, scan(4.5, (0, 1))], [])
    assert "lost 1 flushed records, the last being 2" in only_violation([*flushes, scan(6, (0, 2))])
    assert "the last being 0" in only_violation([*flushes, scan(6, (0, 3)), scan(8, (1, 3))])


API = Service(Kind.RESOURCE, ("n2",))
ROUND = Round(1, "power-off", "n1", began=10, promised=[API], settled=20, healed=30, restored=[API], ended=40)
AFTERWARDS = request(Kind.RESOURCE, Action.CREATE, 35, via="n2")
MEANWHILE = request(Kind.RESOURCE, Action.CREATE, 25, via="n2")


@pytest.mark.parametrize(
    "change",
    [{"outcome": UNKNOWN}, {"via": "n3"}, {"kind": Kind.OBJECT}, {"action": Action.READ}, {"began": 19}, {"ended": 31}],
)
def test_a_promised_service_must_accept_a_change_during_the_fault(change):
    assert not violations([MEANWHILE, AFTERWARDS], [ROUND])
    assert "status allowed this" in only_violation([dataclasses.replace(MEANWHILE, **change), AFTERWARDS], [ROUND])


def test_the_cloud_must_admit_the_fault_and_recover_from_it():
    both = [MEANWHILE, AFTERWARDS]

    assert "after the fault, these" in only_violation([MEANWHILE], [ROUND])
    assert "1 more to fail" in only_violation(both, [dataclasses.replace(ROUND, spare_nodes=1)])
    assert "no standby" in only_violation(both, [dataclasses.replace(ROUND, objection="no standby")])


def test_a_request_in_flight_or_with_an_error_is_unknown():
    history = History()
    with history.record(Kind.OBJECT, Action.DELETE, "x", "n1") as operation:
        operation.outcome = OK
        [in_flight] = history.snapshot()
    with history.record(Kind.OBJECT, Action.DELETE, "y", "n1"):
        raise ConnectionResetError

    assert (in_flight.outcome, in_flight.ended) == (UNKNOWN, math.inf)
    assert [it.outcome for it in history.snapshot()] == [OK, UNKNOWN]


@pytest.mark.parametrize("when", ["servers_without", "servers_after"])
def test_each_server_must_run_on_exactly_one_live_machine(when):
    def rounds(host, **guests):
        return [Round(1, "power-off", "n1", 0, **{when: Census({"web": host}, guests)})]

    assert not violations([], rounds("n2", n2=1, n3=0))
    assert "web runs on no live machine" in only_violation([], rounds("", n2=0, n3=0))
    assert "web runs on no live machine" in only_violation([], rounds("n1", n2=0, n3=0))
    assert "n3 has 0 running servers, but reports 1" in only_violation([], rounds("n2", n2=1, n3=1))
    assert "reports None" in only_violation([], rounds("n2", n2=1, n3=None))
