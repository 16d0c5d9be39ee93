"""From the login to a shell in a real guest, on a computer that reaches only the node's HTTPS ports."""

import os
import random
import shutil
from pathlib import Path

import pytest
from cloud import KODIAK, until
from mirror import Mirror
from playwright.sync_api import expect


@pytest.fixture
def node(remote_cloud, tmp_path_factory):
    """Its catalogue offers the small guest as Debian, from a mirror on the node's loopback."""
    node = remote_cloud()
    with Mirror(tmp_path_factory.mktemp("mirror"), node.enter) as mirror:
        guest = Path(os.environ["KODIAK_GUEST_IMAGE"]).read_bytes()
        mirror.offer("debian", guest, disk_format="qcow2", login_user="root")
        yield mirror.supply(node, {})


@pytest.fixture
def laptop(node, shell, tmp_path):
    """Runs a line as a user who has a new key. ssh ignores $HOME, so a wrapper names its files."""
    shell("mkdir bin .ssh && ssh-keygen -q -t ed25519 -N '' -C ada@laptop -f .ssh/id_ed25519")
    (tmp_path / ".ssh/config").write_text(
        f"IdentityFile {tmp_path}/.ssh/id_ed25519\nUserKnownHostsFile {tmp_path}/.ssh/known_hosts\nBatchMode yes\n"
    )
    (tmp_path / "bin/ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F "$HOME/.ssh/config" "$@"\n')
    (tmp_path / "bin/ssh").chmod(0o755)
    (tmp_path / "bin/kodiak").symlink_to(KODIAK)
    usual = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "OS_CACERT": str(node.ca)}
    return lambda line, **variables: shell(line, **usual, **variables)


def test_one_form_or_two_commands_lead_to_a_shell(node, laptop, open_browser, tmp_path):
    user = node.member(name="ada", project="research")
    ui = open_browser(node).log_in(user)
    ui.section("Servers")
    ui.press("Launch server")
    ui.submit({"Name": "web", "Public key": laptop("cat .ssh/id_ed25519.pub")}, check="journey-launch")
    card = ui.main.get_by_role("region", name="Connect")
    expect(card.locator("pre")).to_have_text("kodiak ssh --project research web", timeout=180_000)
    with ui.page.expect_download() as download:
        card.get_by_role("link", name="clouds.yaml").click()
    download.value.save_as(tmp_path / ".config/openstack/clouds.yaml")
    assert (ui.forms, ui.clicks) == (1, 4)

    def run(line, **options):
        return laptop(line, OS_PASSWORD=user.password, **options)

    assert run(card.locator("pre").text_content(), stdin="hostname\n").splitlines()[-1] == "web"
    ui.check("journey-connect")

    assert run("kodiak launch debian db").endswith("To log in:\n  kodiak ssh db\n")
    assert run("kodiak ssh db uname -n") == "db\n"
    assert run("kodiak ssh root@db exit 7; echo $?") == "7\n"
    (tmp_path / "sent").write_bytes(random.Random(1).randbytes(2 << 20))
    run("kodiak ssh db cat <sent | cmp - sent")
    proxy = "-o StrictHostKeyChecking=accept-new -o ProxyCommand='kodiak ssh --stdio %n'"
    assert run(f"ssh {proxy} root@web hostname") == "web\n"
    assert len(user.all("image", "images")) == len(user.get("compute", "/os-keypairs")["keypairs"]) == 1

    # The tunnel obeys security groups: this rule does not cover the node.
    group = user.find("network", "security-groups", "kodiak-ssh")
    rule = {"security_group_id": group["id"], "direction": "ingress", "remote_ip_prefix": "192.0.2.0/24"}
    user.post("network", "/security-group-rules", security_group_rule=rule)
    user.call("DELETE", "network", f"/security-group-rules/{group['security_group_rules'][0]['id']}")
    until(lambda: "did not respond" in run("kodiak ssh --wait 0s db true 2>&1 || true"), "the rule to take effect")
