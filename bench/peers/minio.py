"""MinIO: one server with one drive, or with six drives and erasure coding."""

import secrets
from pathlib import Path
from typing import Any

import certificates
import install
from daemons import Daemons, answers, free_ports

VERSION = "2025.01.20.14.49.07"
OFFLINE = {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off", "MINIO_CALLHOME_ENABLE": "off"}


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

    def start_server(self, daemons: Daemons, folder: Path, ca_file: Path | None) -> dict[str, Any]:
        access, secret = secrets.token_hex(10), secrets.token_hex(20)
        login = {"MINIO_ROOT_USER": access, "MINIO_ROOT_PASSWORD": secret, "HOME": str(folder)}
        address = f"127.0.0.1:{free_ports(1)[0]}"
        drives = [folder / f"drive{number}" for number in range(self.drives)]
        daemons.start("minio", self.program, "server", "--quiet", "--address", address, "--certs-dir", folder / "certs",
                      *drives, environment=OFFLINE | self.settings | login)
        url = f"{'https' if ca_file else 'http'}://{address}"
        daemons.wait("write quorum", answers(f"{url}/minio/health/cluster", ca_file))
        s3 = {"url": url, "access_key": access, "secret_key": secret, "region": "us-east-1"}
        return {"s3": s3, "ca_file": ca_file and str(ca_file)}


class MinioErasure(Minio):
    """One erasure set in one process, because in a container MinIO refuses peers on loopback.

    This favours MinIO: its fragments cross no network, while Kodiak's six nodes exchange theirs over TLS.
    """

    name = "MinIO EC:2, one process"
    drives = 6
    # MinIO treats drives below the threshold as the root drive. Unset, it refuses the root file system.
    settings = {"MINIO_STORAGE_CLASS_STANDARD": "EC:2", "MINIO_ROOTDRIVE_THRESHOLD_SIZE": "1MiB"}
