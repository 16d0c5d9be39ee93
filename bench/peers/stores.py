"""The stores that `--stores` selects, and the loads that each supports."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from daemons import Daemons
from garage import Garage
from hosts import Host
from kodiak import Kodiak, KodiakCluster, KodiakHttps
from kodiak_erasure import KodiakDegraded, KodiakDisks, KodiakErasure
from loads import READS, THREE_NODES, Load, Operation, Part
from minio import Minio, MinioErasure, MinioTls
from nginx import Nginx
from radosgw import Radosgw
from seaweedfs import SeaweedFS
from swift import Swift

DEFAULT = ("kodiak", "minio", "kodiak-https", "minio-tls", "garage-fsync", "seaweedfs", "nginx")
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
    # With HTTPS and a master key for SSE-S3.
    start_encrypted: Start | None = None
    start_replicated: Callable[[Daemons, Path, dict[str, Host]], dict[str, Any]] | None = None
    # Three nodes with two devices each, and a 4+2 erasure code.
    start_erasure: Callable[[Daemons, Path, dict[str, Host]], dict[str, Any]] | None = None
    three_nodes_only: bool = False

    @property
    def serves_clients(self) -> bool:
        return self.key in ("kodiak", "before", "minio")

    def supports(self, load: Load) -> bool:
        if self.three_nodes_only and load.part not in THREE_NODES:
            return False
        if load.part is Part.ERASURE:
            return bool(self.start_erasure)
        if load.part is not Part.BASIC:
            return bool(self.start_encrypted if load.part is Part.ENCRYPTED else self.start_replicated)
        if load.https and not self.start_https:
            return False
        if self.plain_files:
            return load.operation in READS and not load.crc32
        return self.server.api == "s3" or not (load.crc32 or load.operation is Operation.MULTIPART)


def catalog(programs: Path, before: Path | None) -> dict[str, Store]:
    kodiak, earlier, minio, seaweedfs, nginx = Kodiak(programs), Kodiak(programs), Minio(), SeaweedFS(), Nginx()
    earlier.name, earlier.program = "Before", before
    kodiak_https = KodiakHttps(programs)
    minio_tls = MinioTls()
    stores = [
        Store("kodiak", kodiak, kodiak.start_https, start_erasure=kodiak.start_erasure,
              start_encrypted=kodiak.start_https, start_replicated=kodiak.start_replicated),
        Store("before", earlier, earlier.start_https, start_erasure=earlier.start_erasure,
              start_encrypted=earlier.start_https, start_replicated=earlier.start_replicated),
        Store("minio", minio, minio.start_https, start_erasure=minio.start_erasure,
              start_encrypted=minio.start_encrypted, start_replicated=minio.start_replicated),
        Store("kodiak-https", kodiak_https, start_replicated=kodiak_https.start_replicated,
              start_erasure=kodiak_https.start_erasure, three_nodes_only=True),
        Store("minio-tls", minio_tls, start_replicated=minio_tls.start_replicated,
              start_erasure=minio_tls.start_erasure, three_nodes_only=True),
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
