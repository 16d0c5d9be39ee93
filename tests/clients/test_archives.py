"""Swift's archive extraction, with archives that GNU tar and bsdtar write."""

import base64
import io
import os
import random
import subprocess
import tarfile

import pytest
import requests

LONG = "/".join(["földer" * 10] * 3) + "/" + "n" * 120
TARS = {
    "gnu": ["tar", "--format=gnu", "--sparse"],
    "gnu label": ["tar", "--format=gnu", "--sparse", "--label=backup 1"],
    "pax label": ["tar", "--format=posix", "--sparse", "--label=backup 1"],
    "pax 0.0": ["tar", "--format=posix", "--sparse-version=0.0"],
    "pax 0.1": ["tar", "--format=posix", "--sparse-version=0.1"],
    "pax 1.0": ["tar", "--format=posix", "--sparse-version=1.0", "--acls", "--xattrs"],
    "bsdtar": ["bsdtar"],
    "bsdtar gnu": ["bsdtar", "--format=gnutar"],
}


@pytest.fixture
def extract(swift, bucket):
    def extract(archive):
        url, token = swift.get_auth()
        headers = {"X-Auth-Token": token, "Accept": "application/json"}
        return requests.put(f"{url}/{bucket}?extract-archive=tar", data=archive, headers=headers).json()

    return extract


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    """Sparse files, hard links and long names."""
    root, generator = tmp_path_factory.mktemp("tree"), random.Random(1)
    (root / LONG).parent.mkdir(parents=True)
    # More regions than fit in an old GNU header and its first extension block.
    for name, regions in ("sparse", 40), ("hole", 0), (LONG, 2):
        with open(root / name, "wb") as file:
            for region in range(regions):
                file.seek((region + 1) << 16)
                file.write(generator.randbytes(5000))
            file.truncate((regions + 2) << 16)
    (root / "plain %41").write_bytes(b"content")
    os.link(root / "plain %41", root / "link")
    os.link(root / LONG, root / (LONG + "-link"))
    return root


def pax(*members):
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for name, content, attributes in members:
            member = tarfile.TarInfo(name)
            member.size = len(content)
            for attribute, value in attributes.items():
                setattr(member, attribute, value)
            archive.addfile(member, io.BytesIO(content))
    return out.getvalue()


@pytest.mark.parametrize("kind", TARS)
def test_every_file_of_an_archive_becomes_an_object(swift, bucket, extract, tree, kind):
    command = [*TARS[kind], "-cf", "-", "-C", tree, "."]
    archive = subprocess.check_output(command, env=os.environ | {"LC_ALL": "C.UTF-8"})
    assert len(archive) < 1 << 20 or kind == "bsdtar gnu", "the archive stores the holes"
    report = extract(archive)
    assert (report["Response Status"], report["Number Files Created"]) == ("201 Created", 6), report
    files = {str(path.relative_to(tree)): path.read_bytes() for path in tree.rglob("*") if path.is_file()}
    stored = {entry["name"]: swift.get_object(bucket, entry["name"])[1] for entry in swift.get_container(bucket)[1]}
    assert stored.keys() == files.keys()
    assert [name for name in files if stored[name] != files[name]] == []


def test_acls_are_skipped_and_attributes_become_metadata(swift, bucket, extract):
    headers = {
        "SCHILY.acl.access": "user::rw-\nuser:nobody:r--\n13 path=evil\n",
        "SCHILY.xattr.user.mime_type": "text/x",
        "LIBARCHIVE.xattr.user.meta.colour": base64.b64encode(b"blue").decode().rstrip("="),
    }
    assert extract(pax(("file", b"x", {"pax_headers": headers})))["Response Status"] == "201 Created"
    got, content = swift.get_object(bucket, "file")
    assert (content, got["content-type"], got["x-object-meta-colour"]) == (b"x", "text/x", "blue")


def test_a_hard_link_to_a_file_that_was_not_stored_is_reported(swift, bucket, extract):
    swift.put_object(bucket, "big", b"old")
    swift.post_container(bucket, {"X-Container-Meta-Quota-Bytes": "100"})
    links = [(f"to-{name}", b"", {"type": tarfile.LNKTYPE, "linkname": name}) for name in ("big", "nothing")]
    assert extract(pax(("big", b"x" * 200, {}), *links))["Errors"] == [
        [f"{bucket}/big", "413 Request Entity Too Large"],
        [f"{bucket}/to-big", "404 Not Found"],
        [f"{bucket}/to-nothing", "404 Not Found"],
    ]


def test_a_sparse_file_beyond_the_size_limit_is_not_expanded(bucket, extract):
    huge = {"pax_headers": {"GNU.sparse.size": str(1 << 60), "GNU.sparse.map": "0,1"}}
    report = extract(pax(("huge", b"x", huge), ("next", b"y", {})))
    assert report["Errors"] == [[f"{bucket}/huge", "413 Request Entity Too Large"]]
    assert report["Number Files Created"] == 1
