"""A cluster whose nodes all listen on loopback. For network faults, tests/cluster has nodes in network namespaces."""

from collections.abc import Callable, Iterator, Mapping, Sequence

from .node import Node

#: Keys of kodiak.toml, by section.
Settings = Mapping[str, Mapping[str, object]]

#: Few partitions, so that a backfill is quick.
PART_POWER = 5
#: Small preallocations, and a repair pass every second.
DEFAULT_SETTINGS: Settings = {"storage": {"allocate_step": 1 << 20}, "storage.repair": {"interval": 1}}


class Cluster:
    """Nodes named n1, n2, ..., by default each in its own zone. It can be indexed and unpacked like a list of them.

    `new_node` creates each node, and its owner ends them. `init` has further options for `kodiak cluster init`, whose
    default is three replicas. `settings` are written to the kodiak.toml of every node.
    """

    def __init__(
        self,
        new_node: Callable[[str], Node],
        *,
        devices: int = 1,
        init: Sequence[object] = (),
        settings: Settings | None = None,
    ) -> None:
        self.nodes: list[Node] = []
        self._new_node = new_node
        self._devices = devices
        self._init = init if "--part-power" in init else ("--part-power", PART_POWER, *init)
        self._settings = settings or {}

    def __iter__(self) -> Iterator[Node]:
        return iter(self.nodes)

    def __getitem__(self, index: int) -> Node:
        return self.nodes[index]

    def __len__(self) -> int:
        return len(self.nodes)

    def add(self, *options: object) -> Node:
        """Creates the first node, or joins another with `options`. The caller starts it with `up`."""
        number = len(self.nodes) + 1
        node = self._new_node(f"n{number}")

        devices = () if "--device" in options else ("--devices", self._devices)
        zone = () if "--zone" in options else ("--zone", number)
        options = (*devices, *zone, *options)
        if self.nodes:
            node.join(self._running_node(), *options)
        else:
            node.init(*self._init, *options)

        for section, keys in [*DEFAULT_SETTINGS.items(), *self._settings.items()]:
            node.configure(section, **keys)

        self.nodes.append(node)
        return node

    def grow(self, count: int) -> "Cluster":
        """Adds and starts `count` nodes, and waits until they have their data."""
        for _ in range(count):
            self.add().up()

        self.wait_until_settled()
        return self

    def wait_until_settled(self) -> None:
        """Waits until no drain, rebalance or backfill is left. Until then, stopping a node can cost a quorum."""
        self._running_node().cli("cluster", "watch")

    def _running_node(self) -> Node:
        running = [node for node in self.nodes if node.is_running]
        assert running, "no node of the cluster is running"
        return running[0]
