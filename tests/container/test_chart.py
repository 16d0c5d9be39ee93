"""The Helm chart: its schema, and its pods under podman, each in a network namespace of its own."""

import itertools
import os
import re
import shutil
import subprocess
import tomllib

import kubernetes_validate
import pytest
import yaml
from conftest import ROOT, SECRET, client
from nodes import wait_until

pytestmark = pytest.mark.skipif(not shutil.which("helm"), reason="needs helm or micromamba")
ADDRESSES = itertools.count(2)
EVERYTHING = (
    "nodes=3,erasure=4+2,persistence.disks=2,zones={a,b,c},clusterDashboard=true,tls.existingSecret=tls,secrets={app},"
    "ingress.host=s3.test,ingress.dashboardHost=ui.test,ingress.tlsSecret=tls,ingress.className=any,settingsSecret=more,"
    "store.buckets.three.versioning=true,settings.log.level=debug,files.ca=text,serviceAnnotations.a=b,podLabels.a=b,"
    "podAnnotations.a=b,priorityClassName=high,extraEnv[0].name=EXTRA,extraEnvFrom[0].secretRef.name=more,"
    "extraVolumes[0].name=extra,extraVolumeMounts[0].name=extra,extraVolumeMounts[0].mountPath=/extra"
)


def helm(*values, kubernetes="1.34.0"):
    values = ["existingSecret=keys", "image.repository=kodiak", "buckets={one,two}", *values]
    command = ["helm", "template", "store", ROOT / "packaging/helm/kodiak", "--namespace=apps"]
    command.append(f"--kube-version={kubernetes}")
    return subprocess.run([*command, *(f"--set={value}" for value in values)], capture_output=True, text=True)


def render(*values):
    done = helm(*values)
    assert done.returncode == 0, done.stderr
    return list(yaml.safe_load_all(done.stdout))


def only(kind, *values):
    [manifest] = [it for it in render(*values) if it["kind"] == kind]
    return manifest["spec"]


def rule_files(*values):
    return {it["metadata"]["name"]: it["spec"] for it in render(*values) if it["kind"] == "PrometheusRule"}


def ip(*commands):
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


@pytest.fixture(scope="module", autouse=True)
def bridge():
    assert os.environ.get("KODIAK_ISOLATED")
    subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "none", "/run/netns"], check=True)
    ip("link add pods type bridge", "address add 10.99.0.1/24 dev pods", "link set pods up")


class StatefulSet:
    """Does the part of the kubelet. A shared hosts file stands in for the pods' Services."""

    def __init__(self, podman, folder, nodes):
        manifests = render(f"nodes={nodes}")
        [manifest] = [it for it in manifests if it["kind"] == "StatefulSet"]
        self.maps = {it["metadata"]["name"]: it["data"] for it in manifests if it["kind"] == "ConfigMap"}
        self.podman, self.folder, self.spec, self.addresses = podman, folder, manifest["spec"], {}
        [self.container] = self.spec["template"]["spec"]["containers"]
        self.pods = [f"{manifest['metadata']['name']}-{number}" for number in range(self.spec["replicas"])]
        (folder / "secret").mkdir()
        (folder / "settings").mkdir()
        for name, value in {"accessKey": "admin", "secretKey": SECRET, "clusterSecret": SECRET[::-1] * 2}.items():
            (folder / "secret" / name).write_text(value)

    def start(self, pod):
        number = next(ADDRESSES)
        space, self.addresses[pod] = f"pod{number}", f"10.99.0.{number}"
        ip(f"netns add {space}", f"link add {space} up master pods type veth peer eth0 netns {space}")
        ip(*(f"-n {space} {it}" for it in (f"a add 10.99.0.{number}/24 dev eth0", "l set eth0 up", "l set lo up")))
        peers = self.maps.get(self.spec["serviceName"], {}).get("peers", f"{pod}={pod}")
        hosts = dict(peer.split("=") for peer in peers.split(","))
        (self.folder / "hosts").write_text("".join(f"{at} {hosts[name]}\n" for name, at in self.addresses.items()))

        variables = {it["name"]: it.get("value") or self.look_up(pod, it["valueFrom"]) for it in self.container["env"]}
        arguments = [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], it) for it in self.container["args"]]
        sources = {"data": pod, "tmp": f"{pod}-tmp"} | {name: self.folder / name for name in ("secret", "settings")}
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


@pytest.mark.parametrize(
    "values",
    ["nodes=1", "nodes=5,persistence.storageClass=fast,onePodPerMachine=false", pytest.param(EVERYTHING, id="all")],
)
def test_the_manifests_match_the_schemas_of_kubernetes(values):
    manifests = render(values)
    assert len(manifests) >= 3
    for manifest in manifests:
        kubernetes_validate.validate(manifest, kubernetes_validate.utils.latest_version(), strict=True)


@pytest.mark.parametrize("value", ["nodes=2", "existingSecret=", "image.repository=", "replicas=3", "buckets={A}"])
def test_bad_values_are_refused(value):
    assert value.split("=")[0] in helm(value).stderr


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ("erasure=1+1", "/erasure"),
        ("nodes=3,erasure=4+2", "needs 6 disks"),
        ("nodes=3,erasure=5+1,persistence.disks=2", "a pod's restart"),
        ("nodes=6,erasure=5+1,zones={a,b,c}", "in 3 zones"),
        ("persistence.devices.d2.class=hdd", "persistence.disks is 1"),
        ("persistence.devices.d1.class=SSD", "/persistence/devices/d1/class"),
        ("zones={a,b,c}", "/zones"),
        ("nodes=3,zones={a,b}", "/zones"),
        ("nodes=3,maintenance=true", "/maintenance"),
        ("clusterDashboard=true", "/clusterDashboard"),
        ("nodes=3,ingress.dashboardHost=ui", "/clusterDashboard"),
        ("dashboard=false,ingress.dashboardHost=ui", "/dashboard"),
        ("ingress.host=ui,ingress.dashboardHost=ui", "must differ"),
        ("ingress.tlsSecret=tls", "/ingress/tlsSecret"),
        ("monitoring.alerts=true", "/monitoring/serviceMonitor"),
        ("monitoring.podAlert=true", "/monitoring/serviceMonitor"),
        ("settings.proxy.listen=:80", "/settings/proxy/listen"),
        ("settings.proxy.issuer.pods.jwks=file", "jwks"),
        ("settings.proxy.rate_limit.app.burst=5", "burst"),
        ("settings.log.level=verbose", "/settings/log/level"),
        ("settings.admin_key.overlap=1d", "/settings/admin_key"),
        ("store.bukets.a=b", "bukets"),
    ],
)
def test_values_that_cannot_work_together_are_refused(values, reason):
    assert reason in helm(values).stderr


@pytest.mark.parametrize(
    ("value", "restarts"),
    [
        ("settings.log.level=debug", False),
        ("settings.proxy.remote.far.region=eu", False),
        ("settings.proxy.rate_limit.app.requests_per_second=5", False),
        ("settings.proxy.s3.region=eu", True),
        ("store.buckets.b.versioning=true", True),
    ],
)
def test_only_what_cannot_reload_restarts_the_pods(value, restarts):
    store = "store.buckets.a.versioning=true"
    assert (only("StatefulSet", store) != only("StatefulSet", store, value)) == restarts


def test_each_volume_can_have_its_own_classes_and_size():
    def disk_options(spec):
        return [it for it in spec["template"]["spec"]["containers"][0]["args"] if it.startswith(("--dev", "--class"))]

    ssd = [f"persistence.devices.d1.{it}" for it in ("class=ssd", "storageClass=nvme", "size=1Gi")]
    rest = "nodes=3,persistence.disks=2,persistence.storageClass=slow,persistence.devices.d2.class=hdd"
    spec = only("StatefulSet", *ssd, rest)

    first = ["--device=/data/d1", "--class=/data/d1=ssd"]
    assert set(disk_options(spec)) == {*first, "--device=/disks/d2/device", "--class=/disks/d2=hdd"}
    claims = [it["spec"] for it in spec["volumeClaimTemplates"]]
    assert [it["storageClassName"] for it in claims] == ["nvme", "slow"]
    assert [it["resources"]["requests"]["storage"] for it in claims] == ["1Gi", "20Gi"]
    assert disk_options(only("StatefulSet", *ssd)) == first


def test_rate_limits_reach_the_settings_file():
    limits = {
        "app": {"account": "AUTH_app", "requests_per_second": 500},
        "backup": {"access_key": "ops:backup", "bytes_per_second": "50MiB"},
    }
    values = [
        f"settings.proxy.rate_limit.{name}.{key}={value}"
        for name, limit in limits.items()
        for key, value in limit.items()
    ]

    [files] = [it["data"] for it in render(*values) if "50-values.toml" in it.get("data", {})]
    assert tomllib.loads(files["50-values.toml"])["proxy"]["rate_limit"] == limits


def test_extra_values_add_to_the_charts_own():
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    pod = only(
        "StatefulSet",
        EVERYTHING,
        f"affinity.podAntiAffinity.{required}[0].topologyKey=rack",
        f"affinity.nodeAffinity.{required}.nodeSelectorTerms[0].matchExpressions[0].key=ssd",
        "openShift=true",
    )["template"]["spec"]

    assert [it["topologyKey"] for it in pod["affinity"]["podAntiAffinity"][required]] == [
        "rack",
        "kubernetes.io/hostname",
    ]
    [term] = pod["affinity"]["nodeAffinity"][required]["nodeSelectorTerms"]
    assert [it["key"] for it in term["matchExpressions"]] == ["ssd", "topology.kubernetes.io/zone"]
    assert set(pod["securityContext"]) == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}
    [container] = pod["containers"]
    assert [it[-1]["name"] for it in (pod["volumes"], container["volumeMounts"], container["env"])] == [
        "extra",
        "extra",
        "EXTRA",
    ]


def test_each_pod_is_scraped_once_under_the_job_of_the_alert_rules():
    values = "nodes=3,monitoring.serviceMonitor=true,monitoring.alerts=true"
    [endpoint] = only("ServiceMonitor", values)["endpoints"]
    services = [it["spec"] for it in render(values) if it["kind"] == "Service"]
    [scraped] = [it for it in services for port in it["ports"] if port["name"] == endpoint["port"]]
    assert scraped["publishNotReadyAddresses"]

    shared = rule_files(values)["store-kodiak"]
    rules = {it["alert"]: it["expr"] for group in shared["groups"] for it in group["rules"]}
    assert list(rules) == re.findall(r"alert: (\w+)", (ROOT / "packaging/prometheus/alerts.yml").read_text())
    [job] = re.findall('job=~"(.*?)"', rules["KodiakNodeDown"])
    assert re.fullmatch(job, endpoint["relabelings"][0]["replacement"])


@pytest.mark.parametrize("value", ["alerts", "podAlert"])
@pytest.mark.parametrize(("nodes", "found"), [(1, 0), (3, 0), (3, 2)])
def test_pods_that_are_no_targets_raise_an_alert(tmp_path, value, nodes, found):
    values = f"nodes={nodes},monitoring.serviceMonitor=true,monitoring.{value}=true"
    job = only("ServiceMonitor", values)["endpoints"][0]["relabelings"][0]["replacement"]
    (tmp_path / "rules").write_text(yaml.safe_dump(rule_files(values)["store-kodiak-pods"]))

    # The missing pods restart in minutes 2 and 3, and are gone from minute 11 on.
    samples = ["1x20"] * found + ["1 1 stale _ 1x6 stale"] * (nodes - found)
    series = [{"series": f'up{{job="{job}",instance="{pod}"}}', "values": it} for pod, it in enumerate(samples)]
    series.append({"series": 'up{job="kodiak/apps/other"}', "values": "1x20"})
    summary = (
        f"Prometheus cannot find {nodes - found} of the pods of store-kodiak. "
        "Run: kubectl -n apps describe pods -l app.kubernetes.io/instance=store"
    )
    alert = {"exp_labels": {"job": job, "severity": "critical"}, "exp_annotations": {"summary": summary}}
    checks = [
        {"alertname": "KodiakPodsMissing", "eval_time": time, "exp_alerts": alerts}
        for time, alerts in [("3m", []), ("10m", []), ("17m", [alert])]
    ]
    test = {"interval": "1m", "input_series": series, "alert_rule_test": checks}
    (tmp_path / "test").write_text(yaml.safe_dump({"rule_files": ["rules"], "tests": [test]}))

    subprocess.run(["promtool", "test", "rules", tmp_path / "test"], check=True)


@pytest.mark.parametrize(("kubernetes", "delay"), [("1.25.0", 45), ("v1.33.4-eks-1", 45), ("v1.34.0-gke.1", None)])
def test_readiness_is_delayed_where_kubernetes_ignores_the_pause(kubernetes, delay):
    manifests = yaml.safe_load_all(helm("nodes=3,minReadySeconds=45", kubernetes=kubernetes).stdout)
    [pod] = [it["spec"]["template"]["spec"] for it in manifests if it["kind"] == "StatefulSet"]
    assert pod["containers"][0]["readinessProbe"].get("initialDelaySeconds") == delay


@pytest.mark.parametrize(
    ("values", "grace"),
    [
        ("nodes=1", 60),
        ("nodes=3,quorumWaitSeconds=0", 60),
        ("nodes=3,quorumWaitSeconds=600", 660),
        # As after `helm upgrade --reuse-values` from a chart without this value.
        ("nodes=3,quorumWaitSeconds=null", 365 * 86400 + 60),
    ],
)
def test_the_wait_for_a_quorum_does_not_delay_the_restart_of_a_dead_process(values, grace):
    pod = only("StatefulSet", values)["template"]["spec"]
    assert pod["terminationGracePeriodSeconds"] == grace
    assert pod["containers"][0]["livenessProbe"].get("terminationGracePeriodSeconds", grace) == 60


def test_a_public_service_has_no_port_without_authentication():
    [service] = [it["spec"] for it in render("nodes=3,serviceType=LoadBalancer") if "type" in it.get("spec", {})]
    assert [it["port"] for it in service["ports"]] == [9000]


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
