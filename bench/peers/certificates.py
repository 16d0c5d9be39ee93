"""A throwaway server certificate, with the same key type as Kodiak's local authority issues."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import install


@dataclass(frozen=True)
class Certificate:
    ca_file: Path
    certificate: Path
    key: Path


def issue(folder: Path, addresses: Sequence[str] = ("127.0.0.1",)) -> Certificate:
    """Creates an authority and a server certificate. The file names are those that MinIO looks for."""
    folder.mkdir(exist_ok=True)
    issued = Certificate(folder / "ca.crt", folder / "public.crt", folder / "private.key")
    new = ["openssl", "req", "-x509", "-days", "2", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    install.output_of(*new, "-subj", "/CN=Benchmark CA", "-keyout", folder / "ca.key", "-out", issued.ca_file)
    names = ",".join(f"IP:{address}" for address in addresses)
    install.output_of(*new, "-subj", f"/CN={addresses[0]}", "-keyout", issued.key, "-out", issued.certificate,
                      "-CA", issued.ca_file, "-CAkey", folder / "ca.key",
                      "-addext", f"subjectAltName={names}", "-addext", "basicConstraints=critical,CA:FALSE")
    return issued
