"""MinIO: one server with one drive, one with six drives and erasure coding, or several nodes."""

import base64
import json
import secrets
import shutil
from pathlib import Path
from typing import Any

import certificates
import install
from daemons import Daemons, DidNotStart, answers, free_ports
from hosts import Host
from signed import RequestFailed, S3Endpoint

VERSION = "2025.01.20.14.49.07"
OFFLINE = {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off", "MINIO_CALLHOME_ENABLE": "off"}
# MinIO's default for three drives. The report states it, so each start checks it.
THREE_NODE_PARITY = 1


class Minio:
    name = "MinIO"
    synced = "file contents, not directories (default)"
    api = "s3"
    drives = 1
    settings: dict[str, str] = {}
    program: Path

    def install(self) -> str:
        self.program = install.conda("minio-server", VERSION) / "minio"
        return VERSION

    def start(self, daemons: Daemons, folder: Path) -> dict[str, Any]:
        return self.start_server(daemons, folder, None)

    def start_https(self, daemons: Daemons, folder: Path) -> dict[str, Any]:
        return self.start_server(daemons, folder, certificates.issue(folder / "certs").ca_file)

    def start_encrypted(self, daemons: Daemons, folder: Path) -> dict[str, Any]:
        key = f"bench:{base64.b64encode(secrets.token_bytes(32)).decode()}"
        ca_file = certificates.issue(folder / "certs").ca_file
        return self.start_server(daemons, folder, ca_file, MINIO_KMS_SECRET_KEY=key)

    def start_replicated(self, daemons: Daemons, folder: Path, hosts: dict[str, Host]) -> dict[str, Any]:
        return self.start_nodes(daemons, folder, hosts, drives_each=1, parity=THREE_NODE_PARITY)

    def start_erasure(self, daemons: Daemons, folder: Path, hosts: dict[str, Host]) -> dict[str, Any]:
        return self.start_nodes(daemons, folder, hosts, drives_each=2, parity=2)

    def issue_node_certificate(self, folder: Path, hosts: dict[str, Host]) -> Path | None:
        """Returns the certificate authority's file, or None if the nodes use plain HTTP."""
        return None

    def start_nodes(self, daemons: Daemons, folder: Path, hosts: dict[str, Host], drives_each: int,
                    parity: int) -> dict[str, Any]:
        access, secret = secrets.token_hex(10), secrets.token_hex(20)
        settings = {"MINIO_ROOT_USER": access, "MINIO_ROOT_PASSWORD": secret, "HOME": str(folder),
                    "MINIO_ROOTDRIVE_THRESHOLD_SIZE": "1MiB", "MINIO_STORAGE_CLASS_STANDARD": f"EC:{parity}"}
        addresses = {name: f"{host.address}:9000" for name, host in hosts.items()}
        ca_file = self.issue_node_certificate(folder / "certs", hosts)
        scheme = "https" if ca_file else "http"
        drives = [f"{scheme}://{address}{folder / name}-{number}"
                  for name, address in addresses.items() for number in range(drives_each)]
        for name, address in addresses.items():
            daemons.start(name, *hosts[name].enter, self.program, "server", "--quiet", "--address", address,
                          "--certs-dir", folder / "certs", *drives, environment=OFFLINE | settings)
        urls = [f"{scheme}://{address}" for address in addresses.values()]
        for url in urls:
            daemons.wait("write quorum", answers(f"{url}/minio/health/cluster", ca_file))
        s3 = {"url": urls[0], "access_key": access, "secret_key": secret, "region": "us-east-1"}
        admin = S3Endpoint(**s3, ca_file=str(ca_file) if ca_file else None)

        def backend() -> Any:
            try:
                return json.loads(admin.request("GET", "/minio/admin/v3/info").body)["backend"]
            except RequestFailed:
                return {}

        # A write quorum is reached with a drive still offline, which would save MinIO a third of its writes.
        daemons.wait("complete erasure set", lambda: backend().get("onlineDisks") == len(drives))
        if (used := backend().get("standardSCParity")) != parity:
            raise DidNotStart(f"MinIO uses EC:{used} instead of EC:{parity}")
        return {"s3": s3, "ca_file": admin.ca_file}

    def start_server(self, daemons: Daemons, folder: Path, ca_file: Path | None, **settings: str) -> dict[str, Any]:
        access, secret = secrets.token_hex(10), secrets.token_hex(20)
        login = {"MINIO_ROOT_USER": access, "MINIO_ROOT_PASSWORD": secret, "HOME": str(folder)}
        address = f"127.0.0.1:{free_ports(1)[0]}"
        drives = [folder / f"drive{number}" for number in range(self.drives)]
        daemons.start("minio", self.program, "server", "--quiet", "--address", address, "--certs-dir", folder / "certs",
                      *drives, environment=OFFLINE | self.settings | settings | login)
        url = f"{'https' if ca_file else 'http'}://{address}"
        daemons.wait("write quorum", answers(f"{url}/minio/health/cluster", ca_file))
        s3 = {"url": url, "access_key": access, "secret_key": secret, "region": "us-east-1"}
        return {"s3": s3, "ca_file": ca_file and str(ca_file)}


class MinioTls(Minio):
    """Nodes that use TLS among themselves. MinIO has one listener, so its clients use HTTPS too."""

    name = "MinIO, TLS"

    def issue_node_certificate(self, folder: Path, hosts: dict[str, Host]) -> Path:
        issued = certificates.issue(folder, [host.address for host in hosts.values()])
        # MinIO verifies the other nodes against the authorities in CAs/.
        (folder / "CAs").mkdir()
        shutil.copy(issued.ca_file, folder / "CAs")
        return issued.ca_file


class MinioErasure(Minio):
    """One erasure set in one process, because in a container MinIO refuses peers on loopback.

    This favours MinIO: its fragments cross no network, while Kodiak's six nodes exchange theirs over TLS.
    """

    name = "MinIO EC:2, one process"
    drives = 6
    # MinIO treats drives below the threshold as the root drive. Unset, it refuses the root file system.
    settings = {"MINIO_STORAGE_CLASS_STANDARD": "EC:2", "MINIO_ROOTDRIVE_THRESHOLD_SIZE": "1MiB"}
