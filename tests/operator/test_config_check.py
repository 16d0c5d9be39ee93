"""`kodiak config check` agrees with the server about which configurations can start."""

import re
import shutil
import tempfile
from pathlib import Path

import pytest
from nodes import Node, kodiak

ISSUER = '\n[proxy.issuer.a]\nurl = "https://localhost"\n'
OPENID = '\n[identity.openid.a]\nissuer = "https://localhost"\naudience = "kodiak"\n'
#: By name: a pattern in kodiak.toml, its replacement, and what the error must mention.
MISTAKES = {
    "shared folder": ('path = "d2"', 'path = "rings/../d1"', "devices d1 and d2 both use"),
    "swapped disks": (r'path = "d([12])"', lambda match: f'path = "d{3 - int(match[1])}"', "Mount each disk"),
    "repeated name": ('name = "d2"', 'name = "d1"', "lists d1 twice"),
    "renamed device": ('name = "d2"', 'name = "sdb"', "the rings have device d2"),
    "renamed node": ('node = "local"', 'node = "alpha"', "cluster.node"),
    "no user": (r"(?s)\[\[user]].*?(\n\n|\Z)", "", "[[user]]"),
    "chunk size": (r"(?m)^size = 1048576$", "size = 100", "chunks.size"),
    "missing store": (r"\Z", '\n[chunks.store.nas]\nkind = "folder"\npath = "absent"\n', "chunks.store.nas"),
    "database folder": ('file = "control.db"', 'file = "absent/control.db"', "database.file"),
    "database URL": ('file = "control.db"', 'url = "mysql://me:hunter2@localhost/x"', "database.url"),
    "master key": ('master_key = "identity.key"', 'master_key = "openrc"', "identity.master_key"),
    "root key": (r"\Z", '\n[proxy.encryption]\nroot_key = "absent.key"\n', "absent.key"),
    "password cost": (r"(?m)^passes = \d+", "passes = 0", "identity.passwords"),
    "policy rule": (r"\Z", '\n[image.policy]\nget_image = "role:a and"\n', "get_image"),
    "dashboard": (r"part_size = \d+", "part_size = 1", "dashboard.part_size"),
    "issuer over HTTP": (r"\Z", '\n[proxy.issuer.a]\nurl = "http://localhost:1@host.invalid"\n', "https://"),
    "issuer's keys": (r"\Z", ISSUER + 'jwks_file = "openrc"\n', "JSON Web Key Set: expected value at line 1"),
    "issuer's authority": (r"\Z", ISSUER + 'ca_file = "absent.pem"\n', "absent.pem"),
    "issuer's accounts": (r"\Z", ISSUER + 'accounts = ["lab"]\n', "AUTH_lab"),
    "repeated issuer": (r"\Z", ISSUER + ISSUER.replace(".a]", ".b]"), "another section"),
    "sign-on without a provider": (r"\Z", '\n[sso.a]\nclient_secret = "hunter2"\n', "[identity.openid.a]"),
    "sign-on scopes": (r"\Z", OPENID + '[sso.a]\nscopes = ["email"]\n', "sso.a.scopes"),
}


@pytest.fixture(scope="module")
def store():
    """A stopped store. Tests write changed configurations beside its own."""
    with tempfile.TemporaryDirectory(prefix="kodiak-") as folder:
        node = Node(Path(folder) / "data")
        try:
            node.up("--devices", 2).stop()
            yield node
        finally:
            node.kill()


def changed(store, *changes):
    text = store.config.read_text()
    for pattern, replacement, *_ in changes:
        text, count = re.subn(pattern, replacement, text)
        assert count, pattern
    (store.folder / "changed.toml").write_text(text)
    return store.folder / "changed.toml"


def check(file):
    return kodiak("config", "check", file, check=False)


def test_a_generated_configuration_is_valid(store):
    done = check(store.config)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_named(store, name):
    done = check(changed(store, MISTAKES[name]))
    assert done.returncode == 1 and MISTAKES[name][2] in done.stderr, done.stderr
    assert "hunter2" not in done.stderr


def test_all_mistakes_are_listed_at_once(store):
    one_port = (r'"127\.0\.0\.1:0"', '"127.0.0.1:8080"')
    errors = check(changed(store, one_port, MISTAKES["chunk size"], MISTAKES["repeated name"])).stderr
    assert all(part in errors for part in ["same port as proxy.listen", "chunks.size", "lists d1 twice"]), errors


def test_an_unmounted_disk_is_a_warning_and_is_not_touched(store):
    done = check(changed(store, ('path = "d2"', 'path = "unmounted"')))
    assert done.returncode == 0 and "Warning: device d2 is unavailable" in done.stderr
    assert not (store.folder / "unmounted").exists()


def test_a_member_is_checked_against_its_map(new_node):
    node = new_node().init("--devices", 2)
    assert check(node.config).returncode == 0
    assert "the rings have device d2" in check(changed(node, MISTAKES["renamed device"])).stderr
    assert "Mount each disk" in check(changed(node, MISTAKES["swapped disks"])).stderr


@pytest.mark.long
@pytest.mark.parametrize("name", MISTAKES)
def test_the_server_refuses_the_same_mistake(store, new_node, name):
    copy = new_node()
    shutil.copytree(store.folder, copy.folder, ignore=shutil.ignore_patterns("*.sock"))
    assert kodiak("run", "--config", changed(copy, MISTAKES[name]), check=False).returncode == 1
