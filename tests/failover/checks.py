"""The guarantees, as pure functions of a history. Each yields a sentence for each violation."""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence

from .history import Action, Census, Kind, Operation, Outcome, Round, Service

#: Seconds for which other nodes may still accept a revoked token. The manual says 250 ms, on an idle machine.
REVOCATION_DELAY = 5

Operations = Sequence[Operation]


def violations(operations: Operations, rounds: Sequence[Round]) -> list[str]:
    found = [*lost_changes(operations), *returned_items(operations), *two_writers(operations), *lost_writes(operations)]
    for round in rounds:
        found += wrong_predictions(operations, round)
    return found


def lost_changes(operations: Operations) -> Iterator[str]:
    """What was created with an acknowledgement exists, with its content, until a client asks to delete it."""
    created = {it.item: it for it in operations if it.action == Action.CREATE and it.is_ok}
    deletes = {it.item: it.began for it in operations if it.action == Action.DELETE}

    for seen in operations:
        if seen.outcome == Outcome.CORRUPT:
            yield f"{seen.kind} {seen.item} has the wrong content: {seen}"
        create = created.get(seen.item)
        if seen.outcome != Outcome.ABSENT or not create or seen.began < create.ended:
            continue
        if seen.action == Action.DELETE or seen.ended < deletes.get(seen.item, math.inf):
            del created[seen.item]
            yield f"{seen.kind} {seen.item} was lost: {create} succeeded, but {seen} did not find it"


def returned_items(operations: Operations) -> Iterator[str]:
    """What was deleted or revoked with an acknowledgement stays so."""
    deleted = {it.item: it for it in operations if it.action == Action.DELETE and it.is_ok}

    for read in operations:
        delete = deleted.get(read.item)
        delay = REVOCATION_DELAY if read.kind == Kind.TOKEN else 0
        if read.action == Action.READ and read.is_ok and delete and read.began > delete.ended + delay:
            del deleted[read.item]
            yield f"{read.kind} {read.item} has returned: {delete} succeeded, but {read} found it"


def two_writers(operations: Operations) -> Iterator[str]:
    """Once a volume has a new attachment, no write through an earlier one is flushed."""
    attaches: dict[str, list[Operation]] = defaultdict(list)
    for attach in operations:
        if attach.action == Action.ATTACH and attach.is_ok:
            attaches[attach.item].append(attach)
    successors = {old.attachment: new for each in attaches.values() for old, new in zip(each, each[1:], strict=False)}

    for flush in operations:
        successor = successors.get(flush.attachment)
        if flush.action == Action.FLUSH and flush.is_ok and successor and flush.began > successor.ended:
            del successors[flush.attachment]
            yield f"volume {flush.item} had two writers: {flush} succeeded after another client's {successor}"


def lost_writes(operations: Operations) -> Iterator[str]:
    """A read of a volume finds every record whose flush was acknowledged before it began."""
    flushes = [it for it in operations if it.action == Action.FLUSH and it.is_ok]
    reads = [it for it in operations if it.kind == Kind.VOLUME and it.action == Action.READ and it.is_ok]
    # Each flush is a bit of an integer, so that a long history takes one pass.
    events = sorted([*flushes, *reads], key=lambda it: it.ended if it.action == Action.FLUSH else it.began)
    flushed: dict[str, int] = defaultdict(int)

    for event in events:
        records = sum((1 << end) - (1 << start) for start, end in event.records)
        if event.action == Action.FLUSH:
            flushed[event.item] |= records
        elif missing := flushed[event.item] & ~records:
            last = missing.bit_length() - 1
            yield f"volume {event.item} lost {missing.bit_count()} flushed records, the last being {last}: {event}"
            flushed[event.item] &= records


def missing_services(operations: Operations, services: Sequence[Service], start: float, end: float) -> list[Service]:
    """Those of `services` that acknowledged no change between `start` and `end`."""
    changes = [
        it for it in operations
        if it.began >= start and it.ended <= end and it.is_ok and it.action in (Action.CREATE, Action.FLUSH)
    ]

    def shows(change: Operation, service: Service) -> bool:
        is_same_way = not service.via or change.via in service.via
        return change.kind == service.kind and is_same_way and service.item in ("", change.item)

    return [service for service in services if not any(shows(change, service) for change in changes)]


def misplaced_servers(census: Census) -> Iterator[str]:
    """Each server runs on a live machine, and no live machine runs any other guest, such as a second copy."""
    for server, host in census.hosts.items():
        if host not in census.guests:
            yield f"{server} runs on no live machine"
    for host, guests in census.guests.items():
        if guests != (servers := list(census.hosts.values()).count(host)):
            yield f"{host} has {servers} running servers, but reports {guests} guests"


def wrong_predictions(operations: Operations, round: Round) -> Iterator[str]:
    """The cloud works without a machine that may fail, admits that it has no other to spare, and recovers."""
    if missing := missing_services(operations, round.promised, round.settled, round.healed):
        yield f"{round}: status allowed this failure, but these did not return: {', '.join(map(str, missing))}"
    if round.spare_nodes:
        yield f"{round}: status allowed {round.spare_nodes} more to fail while that machine was gone"
    if missing := missing_services(operations, round.restored, round.healed, round.ended):
        yield f"{round}: after the fault, these did not return: {', '.join(map(str, missing))}"
    censuses = {"status allowed this failure, but": round.servers_without, "after the fault,": round.servers_after}
    for when, census in censuses.items():
        if census and (problems := list(misplaced_servers(census))):
            yield f"{round}: {when} {'; '.join(problems)}"
    if round.objection:
        yield f"{round}: after the fault, no failure was allowed again: {round.objection}"
