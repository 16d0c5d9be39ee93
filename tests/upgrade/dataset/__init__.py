"""The contents of a fixture, one module per API.

Each `populate` stores its data and returns the values that the server chose, which go into the manifest.
Existing fixtures were captured from these definitions, so add to them but do not change them.
"""

KIB = 1024
MIB = 1024 * KIB


def content(label: str, size: int) -> bytes:
    """Compressible data in which each 16 KiB page names its label and offset, so misplaced pages are detected."""
    page = 16 * KIB
    lines = (f"{offset} {label}\n".encode() for offset in range(0, size, page))
    return b"".join((line * (page // len(line) + 1))[:page] for line in lines)[:size]


def assert_same_bytes(actual: bytes, expected: bytes) -> None:
    """Replaces `assert ==` for large values, which pytest would diff in full when CI is set."""
    assert actual == expected, (
        f"read {len(actual)} bytes starting {actual[:32]!r}, "
        f"which differ from the expected {len(expected)} bytes starting {expected[:32]!r}"
    )
