"""A throwaway certificate for 127.0.0.1, with the same key type as Kodiak's local authority issues."""

from dataclasses import dataclass
from pathlib import Path

import install


@dataclass(frozen=True)
class Certificate:
    ca_file: Path
    certificate: Path
    key: Path


def issue(folder: Path) -> Certificate:
    """Creates an authority and a server certificate. The file names are those that MinIO looks for."""
    folder.mkdir(exist_ok=True)
    issued = Certificate(folder / "ca.crt", folder / "public.crt", folder / "private.key")
    new = ["openssl", "req", "-x509", "-days", "2", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    install.output_of(*new, "-subj", "/CN=Benchmark CA", "-keyout", folder / "ca.key", "-out", issued.ca_file)
    install.output_of(*new, "-subj", "/CN=127.0.0.1", "-keyout", issued.key, "-out", issued.certificate,
                      "-CA", issued.ca_file, "-CAkey", folder / "ca.key",
                      "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE")
    return issued
