"""The image under podman."""

import json
import random
from concurrent.futures import ThreadPoolExecutor

from conftest import SECRET, client
from framework import Api, run, wait_until

KEYS = ["--env=KODIAK_ACCESS_KEY=admin", f"--env=KODIAK_SECRET_KEY={SECRET}", "--env=KODIAK_BUCKETS=one"]
VOLUME = "--volume=data:/data"


def start(podman, name, *options, volume=VOLUME):
    podman.create(name, volume, *options)
    podman("start", name)
    wait_until("it is healthy", lambda: podman("healthcheck", "run", name, check=False).returncode == 0)


def refusal(podman, name, *options, arguments=()):
    podman.create(name, VOLUME, *options, arguments=arguments)
    assert podman("start", "--attach", name, check=False).returncode != 0
    return podman.log(name)


def test_data_outlives_a_killed_container_and_new_keys(podman):
    start(podman, "first", *KEYS)
    client().put_object(Bucket="one", Key="k", Body=b"kept")
    assert podman("exec", "first", "id", "-u").stdout == "10001\n"
    assert "password" in Api("http://127.0.0.1:9001")("GET").text
    assert "another container" in refusal(podman, "twin", *KEYS)
    podman("kill", "first")

    start(podman, "second", "--env=MINIO_ROOT_USER=minio", f"--env=MINIO_ROOT_PASSWORD={SECRET}")
    assert client(access_key="minio").get_object(Bucket="one", Key="k")["Body"].read() == b"kept"
    podman("exec", "second", "kodiak", "check")
    podman("stop", "second")
    assert podman("wait", "second").stdout == "0\n"
    assert not any(SECRET in podman.log(name) for name in ("first", "twin", "second"))


def test_another_container_administers_it_with_only_a_profile(podman):
    def laptop(*arguments):
        options = ["--rm", "--volume=laptop:/data", "--env=KODIAK_CLIENT_PROFILE=/data/cloud.toml"]
        podman.create("laptop", *options, arguments=arguments)
        return podman("start", "--attach", "laptop").stdout

    start(podman, "first", *KEYS)
    laptop("login", json.loads(podman("exec", "first", "kodiak", "admin", "token", "laptop", "--json").stdout)["token"])
    laptop("config", "set", "proxy.token_life", "2h")
    podman("kill", "first")

    start(podman, "second", *KEYS)
    [row] = json.loads(laptop("config", "get", "--json"))["settings"]
    assert (row["value"], row["needs_restart"]) == ("2h", False)
    assert "one" in laptop("bucket", "list")


def test_any_user_of_group_0_can_run_it_as_on_openshift(root, podman):
    # Unlike a volume, which podman gives to the container's user, this keeps the image's owner and mode.
    image = podman("image", "mount", podman.image).stdout.strip()
    data = root / "data"
    run("cp", "--archive", f"{image}/data", data)
    podman("image", "unmount", podman.image)

    start(podman, "node", *KEYS, "--user=1000660000:0", volume=f"--volume={data}:/data")
    client().put_object(Bucket="one", Key="k", Body=b"kept")
    podman("rm", "--force", "node")

    # The kubelet does this to a volume at each start, for the pod's fsGroup.
    run("chmod", "--recursive", "g+rwX", data)
    start(podman, "node", *KEYS, "--user=1000660000:0", volume=f"--volume={data}:/data")
    assert client().get_object(Bucket="one", Key="k")["Body"].read() == b"kept"
    podman("exec", "node", "kodiak", "check")
    assert "sudo" not in podman.log("node")
    assert data.stat().st_uid == 10001


def test_generated_secrets_stay_out_of_the_log(podman):
    start(podman, "node")
    endpoints = json.loads(podman("exec", "node", "cat", "/data/endpoints.json").stdout)
    log = podman.log("node")
    assert "Kodiak is up" in log
    assert endpoints["s3"]["secret_key"] not in log and endpoints["identity"]["password"] not in log


def test_minios_defaults_and_command_are_refused(podman):
    defaults = ["--env=MINIO_ROOT_USER=minioadmin", "--env=MINIO_ROOT_PASSWORD=minioadmin"]
    assert "MINIO_ROOT_PASSWORD is too weak" in refusal(podman, "weak", *defaults)
    assert "MinIO's command" in refusal(podman, "command", arguments=("server", "/data"))


def test_transfers_larger_than_the_memory_limit(podman):
    start(podman, "node", *KEYS, "--env=KODIAK_SERVICES=none", "--memory=256m", "--memory-swap=256m")
    s3, content = client(), random.Random(1).randbytes(12 << 20)

    def round_trip(number):
        s3.put_object(Bucket="one", Key=str(number), Body=content)
        return s3.get_object(Bucket="one", Key=str(number))["Body"].read() == content

    with ThreadPoolExecutor(64) as pool:
        assert all(pool.map(round_trip, range(64)))
    assert "limit=256.0 MiB" in podman.log("node")
