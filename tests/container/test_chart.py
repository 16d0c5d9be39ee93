"""The Helm chart: its schema, and its pods under podman, each in a network namespace of its own."""

import itertools
import os
import re
import shutil
import subprocess

import kubernetes_validate
import pytest
import yaml
from conftest import ROOT, SECRET, client
from nodes import wait_until

pytestmark = pytest.mark.skipif(not shutil.which("helm"), reason="needs helm or micromamba")
ADDRESSES = itertools.count(2)


def helm(*values):
    values = ["existingSecret=keys", "image.repository=kodiak", "buckets={one,two}", *values]
    command = ["helm", "template", "store", ROOT / "packaging/helm/kodiak", "--namespace=apps"]
    return subprocess.run([*command, *(f"--set={value}" for value in values)], capture_output=True, text=True)


def render(*values):
    done = helm(*values)
    assert done.returncode == 0, done.stderr
    return list(yaml.safe_load_all(done.stdout))


def ip(*commands):
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


@pytest.fixture(scope="module", autouse=True)
def bridge():
    assert os.environ.get("KODIAK_ISOLATED")
    subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "none", "/run/netns"], check=True)
    ip("link add pods type bridge", "address add 10.99.0.1/24 dev pods", "link set pods up")


class StatefulSet:
    """Does the part of the kubelet. A shared hosts file stands in for the headless Service."""

    def __init__(self, podman, folder, nodes):
        manifests = render(f"nodes={nodes}")
        [manifest] = [it for it in manifests if it["kind"] == "StatefulSet"]
        self.maps = {it["metadata"]["name"]: it["data"] for it in manifests if it["kind"] == "ConfigMap"}
        self.podman, self.folder, self.spec, self.addresses = podman, folder, manifest["spec"], {}
        [self.container] = self.spec["template"]["spec"]["containers"]
        self.pods = [f"{manifest['metadata']['name']}-{number}" for number in range(self.spec["replicas"])]
        (folder / "secret").mkdir()
        for name, value in {"accessKey": "admin", "secretKey": SECRET, "clusterSecret": SECRET[::-1] * 2}.items():
            (folder / "secret" / name).write_text(value)

    def start(self, pod):
        number = next(ADDRESSES)
        space, self.addresses[pod] = f"pod{number}", f"10.99.0.{number}"
        ip(f"netns add {space}", f"link add {space} up master pods type veth peer eth0 netns {space}")
        ip(*(f"-n {space} {it}" for it in (f"a add 10.99.0.{number}/24 dev eth0", "l set eth0 up", "l set lo up")))
        domain = f"{self.spec['serviceName']}.apps.svc.cluster.local"
        (self.folder / "hosts").write_text("".join(f"{at} {name}.{domain}\n" for name, at in self.addresses.items()))

        variables = {it["name"]: it.get("value") or self.look_up(pod, it["valueFrom"]) for it in self.container["env"]}
        arguments = [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], it) for it in self.container["args"]]
        sources = {"data": pod, "secret": self.folder / "secret", "tmp": f"{pod}-tmp"}
        options = [f"--volume={sources[it['name']]}:{it['mountPath']}" for it in self.container["volumeMounts"]]
        options += [f"--env={name}={value}" for name, value in variables.items()]
        options += [f"--volume={self.folder}/hosts:/etc/hosts:ro", "--dns=127.0.0.1"]
        self.podman.create(pod, *options, arguments=arguments, network=f"ns:/run/netns/{space}")
        self.podman("start", pod)

    def look_up(self, pod, source):
        if entry := source.get("configMapKeyRef"):
            return self.maps[entry["name"]][entry["key"]]
        return {"metadata.name": pod, "status.podIP": self.addresses[pod]}[source["fieldRef"]["fieldPath"]]

    def delete(self, *pods):
        self.podman("rm", "--force", "--time=0", *pods)
        for pod in pods:
            ip(f"link delete pod{self.addresses.pop(pod).split('.')[-1]}")

    def passes(self, pod, probe="readinessProbe"):
        return self.podman("exec", pod, *self.container[probe]["exec"]["command"], check=False).returncode == 0

    def run(self, *pods):
        for pod in pods:
            self.start(pod)
        wait_until("the pods are ready", lambda: all(map(self.passes, pods)))

    def read(self, pod):
        return client(self.addresses[pod]).get_object(Bucket="two", Key="k")["Body"].read()


@pytest.mark.parametrize("values", ["nodes=1", "nodes=5,persistence.storageClass=fast,onePodPerMachine=false"])
def test_the_manifests_match_the_schemas_of_kubernetes(values):
    manifests = render(values)
    assert len(manifests) >= 3
    for manifest in manifests:
        kubernetes_validate.validate(manifest, kubernetes_validate.utils.latest_version(), strict=True)


@pytest.mark.parametrize("value", ["nodes=2", "existingSecret=", "image.repository=", "replicas=3", "buckets={A}"])
def test_bad_values_are_refused(value):
    assert value.split("=")[0] in helm(value).stderr


def test_adding_a_node_restarts_no_pod():
    manifests = render("nodes=3") + render("nodes=4")
    before, after = (it["spec"]["template"] for it in manifests if it["kind"] == "StatefulSet")
    assert before == after


@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_pods_return_with_new_addresses(podman, tmp_path, nodes):
    store = StatefulSet(podman, tmp_path, nodes)
    store.run(*store.pods)
    client(store.addresses[store.pods[-1]]).put_object(Bucket="two", Key="k", Body=b"kept")
    for pods in store.pods, store.pods[:1]:
        store.delete(*pods)
        store.run(*pods)
        assert all(store.read(pod) == b"kept" and store.passes(pod, "livenessProbe") for pod in store.pods)


def test_a_first_pod_with_an_empty_volume_creates_no_second_cluster(podman, tmp_path):
    store = StatefulSet(podman, tmp_path, 3)
    first, *others = store.pods
    store.run(*store.pods)
    client(store.addresses[first]).put_object(Bucket="two", Key="k", Body=b"kept")
    store.delete(*store.pods)
    podman("volume", "rm", first)
    store.start(first)
    wait_until("it has asked its peers", lambda: "Waiting for peer" in podman.log(first))
    store.run(*others)
    [command, *_] = wait_until("it says what to do", lambda: re.findall("`(kodiak node .*?)`", podman.log(first)))
    assert not store.passes(first) and store.read(others[0]) == b"kept"
    podman("exec", others[0], *command.split())
    wait_until("it has joined again", lambda: store.passes(first))
    podman("exec", first, "kodiak", "cluster", "watch")
    store.delete(others[1])
    assert store.read(first) == b"kept"
