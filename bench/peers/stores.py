"""The stores that `--stores` selects, and the loads that each supports."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from daemons import Daemons
from garage import Garage
from kodiak import Kodiak, KodiakCluster
from kodiak_erasure import KodiakDegraded, KodiakDisks, KodiakErasure
from loads import READS, Load, Operation
from minio import Minio, MinioErasure
from nginx import Nginx
from radosgw import Radosgw
from seaweedfs import SeaweedFS
from swift import Swift

DEFAULT = ("kodiak", "minio", "garage", "seaweedfs", "nginx", "kodiak-ec", "minio-ec")
# Starts a store in an empty folder, and returns the contents of its endpoints.json.
Start = Callable[[Daemons, Path], dict[str, Any]]


class Server(Protocol):
    name: str
    # What is on stable storage when a write is acknowledged.
    synced: str
    api: str

    def install(self) -> str:
        """Returns the version."""

    def start(self, daemons: Daemons, folder: Path) -> dict[str, Any]: ...


@dataclass(frozen=True)
class Store:
    key: str
    server: Server
    start_https: Start | None = None
    cluster: bool = False
    plain_files: bool = False

    def supports(self, load: Load) -> bool:
        if load.https and not self.start_https:
            return False
        if self.plain_files:
            return load.operation in READS and not load.crc32
        return self.server.api == "s3" or not (load.crc32 or load.operation is Operation.MULTIPART)


def catalog(programs: Path, before: Path | None) -> dict[str, Store]:
    kodiak, earlier, minio, seaweedfs, nginx = Kodiak(programs), Kodiak(programs), Minio(), SeaweedFS(), Nginx()
    earlier.name, earlier.program = "Before", before
    stores = [
        Store("kodiak", kodiak, kodiak.start_https),
        Store("before", earlier, earlier.start_https),
        Store("minio", minio, minio.start_https),
        Store("garage", Garage(fsync=False)),
        Store("garage-fsync", Garage(fsync=True)),
        Store("seaweedfs", seaweedfs, seaweedfs.start_https),
        Store("radosgw", Radosgw()),
        Store("swift", Swift()),
        Store("nginx", nginx, nginx.start_https, plain_files=True),
        Store("kodiak-ec", KodiakErasure(programs), cluster=True),
        Store("kodiak-disks", KodiakDisks(programs), cluster=True),  # type: ignore[no-untyped-call]
        Store("kodiak-degraded", KodiakDegraded(programs), cluster=True),  # type: ignore[no-untyped-call]
        Store("minio-ec", MinioErasure(), cluster=True),
        Store("kodiak-3", KodiakCluster(programs), cluster=True),
        Store("swift-3", Swift(replicas=3), cluster=True),
    ]
    return {store.key: store for store in stores}
