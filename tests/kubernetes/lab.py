"""A real Kubernetes with one node. Its processes and files end with the namespaces of tests/kubernetes/isolate."""

import itertools
import json
import os
import secrets
import shutil
import socket
import tempfile
from pathlib import Path

import images
import yaml
from framework import run, wait_until
from framework.command import spawn

ADDRESS = "10.77.0.1"
PODS = "10.77.0.0/16"
SERVICES = "10.78.0.0/16"
API_SERVICE = "10.78.0.1"
#: Seconds that a rollout or a backfill may take on a busy machine.
TIMEOUT = 600

_volume_numbers = itertools.count()


def folder():
    assert "KODIAK_LAB" in os.environ, "a kubelet would change this machine: use tests/kubernetes/run"
    return Path(os.environ["KODIAK_LAB"])


def write(name, content):
    """Writes text, or anything else as YAML, and returns the path."""
    path = folder() / name
    path.parent.mkdir(exist_ok=True)
    path.write_text(content if isinstance(content, str) else yaml.safe_dump(content))
    return path


def kubectl(*arguments, check=True):
    return run("kubectl", *arguments, check=check)


def create(*manifests):
    kubectl("create", "--filename", write("manifests.yaml", yaml.safe_dump_all(manifests)))


def certificate(*names, authority=None):
    """Returns the files of a new certificate and its key. Without an `authority`, it is one."""
    directory = Path(tempfile.mkdtemp(dir=folder()))
    options = ["-subj", f"/CN={directory.name}", "-out", directory / "crt", "-keyout", directory / "key"]
    if authority:
        options += ["-CA", authority[0], "-CAkey", authority[1], "-addext", "basicConstraints=CA:FALSE"]
        options += ["-addext", f"subjectAltName={','.join(names)}"]
    run("openssl", "req", "-x509", "-noenc", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", *options)
    return directory / "crt", directory / "key"


def add_volumes(count):
    """Offers empty volumes for one claim each. Each is a file system of its own, which can grow."""
    on_any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    manifests = []
    for number in itertools.islice(_volume_numbers, count):
        path = folder() / f"volume-{number}"
        run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=1G,mode=755", "volume", path)
        (path / "lost+found").mkdir()
        spec = {
            "storageClassName": "lab",
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"},
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_any_node]}},
        }
        manifests.append(
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec}
        )
    create(*manifests)


def start():
    _create_network()
    _start_runtime()
    kubeconfig = _start_control_plane()
    _start_node(kubeconfig)
    _wait("DNS works", lambda: socket.gethostbyname("kubernetes.default.svc.cluster.local"))
    _wait("Services work", lambda: socket.create_connection((API_SERVICE, 443), timeout=2).close())
    _wait("the node is ready", lambda: kubectl("wait", "node/lab", "--for=condition=Ready"))
    create(
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "lab", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
            "allowVolumeExpansion": True,
        }
    )


def _daemon(program, **flags):
    options = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
    spawn(program, *options, log=folder() / f"{program}.log", environment={})


def _wait(what, attempt):
    try:
        wait_until(what, attempt, TIMEOUT, accept=lambda _: True, retry_on=(AssertionError, OSError), interval=2)
    except AssertionError:
        print(run("tail", *folder().glob("*.log")).stdout)
        raise


def _create_network():
    resolver = write("resolv.conf", f"nameserver {ADDRESS}\n")
    run("mount", "--bind", resolver, "/etc/resolv.conf")
    run("ip", "link", "set", "lo", "up")
    # Without an address of its own, a bridge changes it as pods come and go.
    run("ip", "link", "add", "pods", "up", "address", "02:77:00:00:00:01", "type", "bridge")
    run("ip", "address", "add", f"{ADDRESS}/16", "dev", "pods")
    run("ip", "route", "add", SERVICES, "dev", "pods")
    for setting in "ipv4/ip_forward", "bridge/bridge-nf-call-iptables":
        Path("/proc/sys/net", setting).write_text("1")

    # Small kernels lack parts of nftables that kube-proxy needs.
    programs = folder() / "bin"
    programs.mkdir()
    for name, suffix in itertools.product(["iptables", "ip6tables"], ["", "-save", "-restore"]):
        (programs / (name + suffix)).symlink_to(shutil.which("xtables-legacy-multi"))
    os.environ["PATH"] = f"{programs}:{os.environ['PATH']}"


def _start_runtime():
    bridge = {"type": "bridge", "bridge": "pods", "isDefaultGateway": True, "hairpinMode": True}
    bridge["ipam"] = {"type": "host-local", "subnet": PODS}
    network = write("cni/pods.conflist", json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}))
    config = f"""
        version = 2
        plugins."io.containerd.internal.v1.opt".path = "/var/lib/opt"
        [plugins."io.containerd.grpc.v1.cri"]
        cni.bin_dir = "{os.environ["CNI_PATH"]}"
        cni.conf_dir = "{network.parent}"
        disable_apparmor = true
        restrict_oom_score_adj = true
        sandbox_image = "{images.TOOLS}"
    """
    _daemon("containerd", config=write("containerd.toml", config))
    _wait("containerd responds", lambda: images.ctr("list"))
    images.load_tools()


def _start_control_plane():
    authority = certificate()
    served, key = certificate(f"IP:{ADDRESS}", f"IP:{API_SERVICE}", authority=authority)
    token = secrets.token_hex()
    cluster = {"server": f"https://{ADDRESS}:6443", "certificate-authority": str(authority[0])}
    kubeconfig = write(
        ".kube/config",
        {
            "clusters": [{"name": "lab", "cluster": cluster}],
            "users": [{"name": "lab", "user": {"token": token}}],
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
            "current-context": "lab",
        },
    )

    _daemon("etcd", data_dir="/var/lib/etcd", unsafe_no_fsync="true")
    _daemon(
        "kube-apiserver",
        advertise_address=ADDRESS,
        authorization_mode="RBAC",
        etcd_servers="http://127.0.0.1:2379",
        kubelet_preferred_address_types="InternalIP",
        service_account_issuer="https://kubernetes.default.svc.cluster.local",
        service_account_key_file=served,
        service_account_signing_key_file=key,
        service_cluster_ip_range=SERVICES,
        tls_cert_file=served,
        tls_private_key_file=key,
        token_auth_file=write("tokens.csv", f"{token},tests,tests,system:masters\n"),
    )
    _wait("the API server is ready", lambda: kubectl("get", "--raw=/readyz"))

    common = {"kubeconfig": kubeconfig, "leader_elect": "false", "secure_port": 0}
    _daemon("kube-scheduler", **common)
    _daemon("kube-controller-manager", root_ca_file=authority[0], flex_volume_plugin_dir="/run/plugins", **common)
    return kubeconfig


def _start_node(kubeconfig):
    config = write(
        "kubelet.yaml",
        {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": [ADDRESS],
            "clusterDomain": "cluster.local",
            "evictionHard": {"nodefs.available": "500Mi"},
            "failSwapOn": False,
            # It then tolerates limits that it cannot raise.
            "featureGates": {"KubeletInUserNamespace": True},
            "imageGCHighThresholdPercent": 100,
            "oomScoreAdj": 0,
            "resolvConf": "",
            # How soon a changed Secret reaches a pod.
            "syncFrequency": "15s",
            "volumePluginDir": "/run/plugins",
        },
    )
    _daemon("kubelet", kubeconfig=kubeconfig, config=config, node_ip=ADDRESS)
    _daemon("kube-proxy", kubeconfig=kubeconfig, cluster_cidr=PODS, conntrack_max_per_core=0, oom_score_adj=0)

    # The cache is kubeadm's default. Without it, the tests would never see a pod's old address.
    corefile = f""". {{
        cache 30
        kubernetes cluster.local {{
            kubeconfig {kubeconfig} lab
            ttl 30
        }}
    }}"""
    _daemon("coredns", conf=write("Corefile", corefile))
