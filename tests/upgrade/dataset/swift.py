"""Large objects, symlinks, metadata, ACLs, a split listing and erasure-coded objects."""

import hashlib
from typing import Any

from harness.client import Api, Client

from . import KIB, MIB, content

TEMP_URL_KEY = "throw-away-temp-url-key"
CONTAINER_METADATA = {"X-Container-Meta-Purpose": "upgrade", "X-Container-Meta-Quota-Bytes": "50000000"}
OBJECT_METADATA = {"X-Object-Meta-State": "final", "X-Delete-At": "5000000000"}
SEGMENTS = {"segments/a": content("a", 400 * KIB), "segments/b": content("b", 20 * KIB), "segments/c": b"tail"}
#: The value of `proxy.listing_rows`, and enough names to exceed it.
SPLIT_THRESHOLD = 100
SPLIT_NAMES = [f"{prefix}/{number:02}" for prefix in "abc" for number in range(45)]
ERASURE_POLICY = "coded"
#: There are enough objects that each node holds data fragments as well as parity.
ERASURE_OBJECTS = {
    f"size-{size}": content(f"coded {size}", size) for size in (100, 4 * MIB + 5, *range(300_000, 300_008))
}


def populate(client: Client, grantee: str) -> dict[str, Any]:
    """`grantee` is the `project:user` that gets read access to the container `Features`."""
    swift = client.swift
    swift("POST", headers={"X-Account-Meta-Temp-URL-Key": TEMP_URL_KEY})
    swift("PUT", "/Features", headers={**CONTAINER_METADATA, "X-Container-Read": grantee})
    swift("PUT", "/Features/note", data=b"note", headers={"X-Object-Meta-Draft": "yes"})
    swift("POST", "/Features/note", headers=OBJECT_METADATA)

    target = {"X-Symlink-Target": "Features/note"}
    swift("PUT", "/Features/dynamic-link", headers=target)
    etag = hashlib.md5(b"note").hexdigest()
    swift("PUT", "/Features/static-link", headers={**target, "X-Symlink-Target-Etag": etag})
    swift("PUT", "/Features/cross-link", headers={"X-Symlink-Target": "split/a/00"})

    swift("PUT", "/split")
    for name in SPLIT_NAMES:
        swift("PUT", f"/split/{name}", data=name)
    return {"slo_etag": _large_objects(swift), "token": swift.headers["X-Auth-Token"]}


def populate_erasure_coded(client: Client) -> None:
    client.swift("PUT", "/coded", headers={"X-Storage-Policy": ERASURE_POLICY})
    for name, body in ERASURE_OBJECTS.items():
        client.swift("PUT", f"/coded/{name}", data=body)


def _large_objects(swift: Api) -> str:
    for name, body in SEGMENTS.items():
        swift("PUT", f"/Features/{name}", data=body)
    swift("PUT", "/Features/dlo", headers={"X-Object-Manifest": "Features/segments/"})
    manifest = [{"path": "/Features/segments/b", "range": "100-199"}, {"path": "/Features/segments/a"}]
    return swift("PUT", "/Features/slo?multipart-manifest=put", json=manifest).headers["ETag"]
