"""Each setting that describes stored data is changed on one node."""

import pytest
from mistakes import WrongSetting
from trial import check

STANDALONE = {
    "more-data-fragments": WrongSetting("protection", r'"2\+2"', '"3+1"'),
    "fewer-fragments": WrongSetting("protection", r'"2\+2"', '"2+1"'),
    "replicas-for-a-code": WrongSetting("protection", r'\{ erasure = "2\+2" \}', '"replicated"'),
    "a-code-for-replicas": WrongSetting("protection", '"replicated"', '{ erasure = "2+1" }'),
    "no-protection": WrongSetting("protection", r"protection = [^\n]*\n", ""),
    "mode": WrongSetting("mode", '"strict"]', '"available"]'),
    "swapped-policy-names": WrongSetting("policies", '"Policy-0", "second"', '"second", "Policy-0"'),
    "swapped-object-rings": WrongSetting("object_rings", r"object-0(.*?)object-1", r"object-1\1object-0"),
    "account-ring": WrongSetting("account_ring", r"account\.ring", "object-0.ring"),
    "container-ring": WrongSetting("container_ring", r"container\.ring", "object-0.ring"),
    "object-ring": WrongSetting("object_rings", r"object-1\.ring", "object-0.ring"),
    "removed-policy": WrongSetting(
        "policies", r', "rings/object-1.ring"(.*?), "replicated"(.*?), "strict"(.*?), "second"', r"\1\2\3"
    ),
    "swapped-disks": WrongSetting("storage.devices", r'/d1"(.*?)/d2"', r'/d2"\1/d1"'),
    "removed-disk": WrongSetting("storage.devices", r'\[\[storage.devices\]\]\nname = "d1"\n[^\n]*\n', ""),
    "database-file": WrongSetting("database.file", r'"control\.db"', '"other.db"'),
}
CLUSTER = {
    "cluster-folder": WrongSetting("cluster.folder", 'folder = "cluster"', 'folder = "other"'),
    "no-database-url": WrongSetting("database.url", r'url = "postgres[^\n]*\n', ""),
    "another-members-name": WrongSetting("cluster.node", 'node = "n3"', 'node = "n1"'),
    "another-members-volume-host": WrongSetting("volume.host", 'host = "n3"', 'host = "n1"'),
}
BOTH = {
    "node": WrongSetting("cluster.node", r'\nnode = "\w+"', '\nnode = "other"'),
    "placement-key": WrongSetting("placement_key", r'"placement\.key"', '"identity.key"'),
    "master-key": WrongSetting("master_key", r'"identity\.key"', '"placement.key"'),
    "root-key": WrongSetting("root_key", r"\Z", '\n[proxy.encryption]\nroot_key = "identity.key"\n'),
    "disk-name": WrongSetting("storage.devices", 'name = "d1"', 'name = "d9"'),
    "disk-path": WrongSetting("storage.devices", '/d1"', '/d9"'),
    "index-path": WrongSetting("index.path", r"\Z", '\n[index]\npath = "nbd"\n'),
    "segment-size": WrongSetting("volume_size", r"volume_size = \d+", "volume_size = 1048576"),
    "bucket-names": WrongSetting("bucket_names", r"\[proxy.s3\]\n", '[proxy.s3]\nbucket_names = "global"\n'),
    "chunk-size": WrongSetting("chunks.size", r"\[chunks\]\nsize = \d+", "[chunks]\nsize = 65536"),
    "compression": WrongSetting("chunks.compress", "compress = false", "compress = true"),
    "volume-host": WrongSetting("volume.host", r'\nhost = "\w+"', '\nhost = "other"'),
    "volume-backend": WrongSetting("volume.backend", r"volume\.backend\.store", "volume.backend.other"),
}
CASES = [
    pytest.param(cloud, setting, id=f"{cloud}-{name}")
    for cloud, settings in (("standalone", STANDALONE), ("cluster", CLUSTER))
    for name, setting in (settings | BOTH).items()
]


@pytest.mark.parametrize(("cloud", "setting"), CASES, indirect=["cloud"])
def test_a_changed_setting(cloud, setting):
    check(cloud, setting)
