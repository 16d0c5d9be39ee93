"""The values and the procedures of the guides that need an installation of their own."""

import json
import re
import ssl

import lab
import pytest
import requests
import yaml
from botocore.exceptions import ClientError
from checked_load import CheckedLoad
from framework import run
from release import LAB_VALUES, SELECTOR, example, wait


def issue_certificate(release, authority):
    certificate, key = lab.certificate(f"DNS:{release.host}", authority=authority)
    secret = lab.kubectl(
        "create", "secret", "tls", "tls", "--cert", certificate, "--key", key, "--dry-run=client", "-oyaml"
    )
    lab.kubectl("apply", "--filename", lab.write("tls.yaml", secret.stdout))
    release.authority = str(authority[0])
    return certificate.read_text()


def fill(release):
    release.wait_until_ready()
    load = CheckedLoad(release)
    with load.running() as failures:
        pass
    assert failures == []
    return load


def test_https_and_settings_change_without_a_restart(release):
    authority = lab.certificate()
    issue_certificate(release, authority)
    lab.kubectl("create", "secret", "generic", "more", "--from-literal=more.toml=storage.repair.interval=47")
    release.deploy(
        tls={"existingSecret": "tls"},
        settingsSecret="more",
        openShift=True,
        # What OpenShift would assign.
        podSecurityContext={"runAsUser": 1000680000, "runAsGroup": 0, "fsGroup": 1000680000},
        **LAB_VALUES,
    )
    fill(release)
    before = release.containers()
    assert lab.kubectl("exec", "kodiak-0", "--", "id", "-u").stdout == "1000680000\n"
    assert "more.toml" in release.cli("config").stdout
    urls = re.findall(r"^(?:dashboard|identity|metrics) +(\S+)", release.log(0), re.MULTILINE)
    assert [requests.get(url, verify=release.authority).status_code for url in urls] == [200] * 3

    renewed = issue_certificate(release, authority)
    keys = lab.kubectl("get", "--raw=/openid/v1/jwks").stdout
    release.deploy(files={"pods.json": keys}, **yaml.safe_load(example("jwks_file:")))

    wait("the new certificate is served", lambda: ssl.get_server_certificate((release.host, 9000)) == renewed)
    wait("a pod's token is accepted", lambda: log_in_as_pod(release), retry_on=ClientError)

    release.deploy(settings={"proxy": {"issuer": {"pods": {"url": "no URL"}}}})
    release.wait_for_log(0, "keeping the previous settings")
    assert "proxy.issuer.pods" in release.cli("config", "reload", check=False).stderr
    release.cli("health")
    log_in_as_pod(release)
    assert release.containers() == before


def log_in_as_pod(release):
    iam = release.client("iam")
    if not iam.list_roles()["Roles"]:
        issuer = "kubernetes.default.svc.cluster.local"
        provider = iam.create_open_id_connect_provider(Url=f"https://{issuer}", ClientIDList=["kodiak"])
        statement = {
            "Effect": "Allow",
            "Principal": {"Federated": provider["OpenIDConnectProviderArn"]},
            "Action": "sts:AssumeRoleWithWebIdentity",
            "Condition": {"StringEquals": {f"{issuer}:sub": f"system:serviceaccount:{release.namespace}:default"}},
        }
        iam.create_role(RoleName="pods", AssumeRolePolicyDocument=json.dumps({"Statement": statement}))

    [role] = iam.list_roles()["Roles"]
    token = lab.kubectl("create", "token", "default", "--audience=kodiak").stdout.strip()
    sts = release.client("sts")
    return sts.assume_role_with_web_identity(RoleArn=role["Arn"], RoleSessionName="pod", WebIdentityToken=token)


def test_a_volume_grows_and_other_changes_of_the_layout_are_refused(release):
    release.deploy(**LAB_VALUES, **yaml.safe_load(example("dashboardHost:")))
    load = fill(release)
    before = release.containers()
    assert "https://s3.example.com" in release.cli("config").stdout
    assert "https://kodiak.example.com" in release.log(0)
    for change, advice in [
        ("nodes=3,clusterDashboard=true", "belong to a single node"),
        ("persistence.disks=2", "must stay 1"),
        ("persistence.storageClass=other", "must stay"),
        ("persistence.size=200Gi", "--cascade=orphan"),
    ]:
        assert advice in release.deploy(f"--set={change}", check=False).stderr
    release.deploy("--set=persistence.size=1024Mi")

    with load.running() as failures:
        release.follow("xargs kubectl patch")
        # The part of a CSI driver.
        [claim] = release.get("pvc", SELECTOR)["items"]
        size = claim["spec"]["resources"]["requests"]["storage"].removesuffix("i")
        run("mount", "-o", f"remount,size={size}", lab.folder() / claim["spec"]["volumeName"])
        release.follow("--cascade=orphan")
        release.deploy(persistence={"size": "200Gi"})
        release.wait_until_ready()

    assert failures == []
    assert "of 200.0 GiB" in release.cli("status", check=False).stdout
    assert release.containers() == before


@pytest.mark.parametrize(("nodes", "disks"), [(1, 3), (3, 2)])
def test_single_volumes_are_rebuilt_and_the_first_needs_the_kit(release, nodes, disks):
    def set_maintenance(value):
        if nodes == 1:
            release.deploy(maintenance=value)
            lab.kubectl("delete", "pod/kodiak-0")

    release.deploy(**LAB_VALUES | {"nodes": nodes, "persistence": {"size": "1Gi", "disks": disks}})
    load = fill(release)
    assert "leaves out the claim d2" in release.deploy("--set=persistence.disks=1", check=False).stderr
    release.follow("recovery create")

    release.lose("d2")
    release.wait_until_ready()
    release.follow("device replace d2")
    release.settle()

    release.lose("data")
    release.wait_for_log(0, "kodiak recovery")
    set_maintenance(True)
    wait("the pod runs", lambda: release.cli("version"), retry_on=AssertionError)
    release.follow("recovery restore")
    set_maintenance(False)
    release.wait_until_ready()
    release.follow("device replace d1")
    release.settle()

    load.verify()
    assert "0 lost, 0 damaged" in release.cli("check").stdout


def test_a_cluster_forms_after_a_correction_and_survives_an_uninstall(release):
    release.deploy(**LAB_VALUES | {"nodes": 5, "onePodPerMachine": True})
    assert "lower nodes by one" in release.deploy(nodes=3, check=False).stderr
    release.deploy(nodes=4)
    release.deploy(nodes=3)
    wait(
        "the only running pod says why it waits",
        lambda: "".join(release.cli("cluster", "status", pod=pod, check=False).stderr for pod in range(3)),
        accept=lambda errors: "waiting to join its cluster: peer kodiak-" in errors,
    )

    release.deploy(onePodPerMachine=False)
    release.follow("kubectl delete pod -l")
    wait("three pods exist", lambda: len(release.get("pods", SELECTOR)["items"]) == 3)
    lab.kubectl("wait", "pods", SELECTOR, "--for=condition=PodScheduled", "--timeout=100s")
    load = fill(release)
    for change in "erasure=2+1", "zones={a,b,c}":
        assert change.split("=")[0] in release.deploy(f"--set={change}", check=False).stderr

    run("helm", "uninstall", "kodiak", "--cascade=foreground", "--wait")
    assert "belong to a cluster" in release.deploy(nodes=1, check=False).stderr
    release.deploy()
    release.wait_until_ready()
    with load.running() as failures:
        pass
    assert failures == []
