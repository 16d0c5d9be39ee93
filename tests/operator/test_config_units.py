"""A node runs from a configuration with units and host names, and commands that edit the file keep them."""

import re

from nodes import Api, kodiak


def test_a_node_uses_units_and_host_names(new_node):
    node = new_node().up("--devices", 1)
    node.stop()
    text = re.sub(r"(?ms)^\[dashboard.*?(?=^\[(?!dashboard))", "", node.config.read_text())
    text = text.replace('"127.0.0.1:0"', '"localhost:0"').replace("token_life = 86400", 'token_life = "2h"', 1)
    text = text.replace("max_size = 1099511627776", 'max_size = "1KiB"')
    node.config.write_text(text)
    node.cli("enable", "dashboard")
    assert node.config.read_text().startswith(text)

    swift = node.up().endpoints()["swift"]
    login = Api(swift["auth_url"], {"X-Auth-User": swift["user"], "X-Auth-Key": swift["key"]})("GET")
    assert 7100 < int(login.headers["X-Auth-Token-Expires"]) <= 7200
    glance = node.glance(node.admin_token())
    for size, status in [(1024, 204), (1025, 413)]:
        image = glance("POST", "/images", json={"disk_format": "raw", "container_format": "bare"}).json()["id"]
        octets = {"Content-Type": "application/octet-stream"}
        assert glance.send("PUT", f"/images/{image}/file", data=bytes(size), headers=octets).status_code == status


def test_config_check_names_the_file_line_key_and_value(root):
    file = root / "kodiak.toml"
    file.write_text('[queue]\nlease = "30s"\nkeep = "36h"\n')
    done = kodiak("config", "check", file, check=False)
    assert done.returncode == 1
    assert f'{file}: line 3: queue.keep = "36h": this is not a whole number of days' in done.stderr
