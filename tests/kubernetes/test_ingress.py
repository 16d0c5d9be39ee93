"""The guide's Ingress behind Traefik, which runs beside the cluster."""

import time

import lab
import pytest
import requests
import yaml
from botocore.exceptions import BotoCoreError, ClientError
from framework.command import spawn
from release import LAB_VALUES, example, wait

ENDPOINT = "http://localhost:8443"
KEYS = ["a//b", "a/./b", "a/../b", "100% sure?#;\\"]
#: Traefik's default for a whole request, in seconds.
READ_TIMEOUT = 60


@pytest.fixture
def traefik():
    process = spawn(
        "traefik",
        "--global.checkNewVersion=false",
        "--providers.kubernetesIngress",
        "--entryPoints.websecure.address=127.0.0.1:8443",
        *yaml.safe_load(example("additionalArguments:"))["additionalArguments"],
        log=lab.folder() / "traefik.log",
        environment={"KUBECONFIG": str(lab.folder() / ".kube/config")},
    )
    yield
    process.kill()
    process.wait()


def slow_body(seconds):
    for _ in range(seconds):
        yield b"x" * 1024
        time.sleep(1)


def test_traefik_passes_on_every_key_and_a_slow_upload(release, traefik):
    release.deploy(ingress={"host": "localhost"}, **LAB_VALUES)
    release.wait_until_ready()
    client = release.client(endpoint=ENDPOINT)
    wait("Traefik has the route", client.list_buckets, retry_on=(BotoCoreError, ClientError))
    wait("the Service responds", release.client().list_buckets, retry_on=BotoCoreError)

    for key in KEYS:
        client.put_object(Bucket="load", Key=key, Body=key.encode())
    assert [release.client().get_object(Bucket="load", Key=key)["Body"].read().decode() for key in KEYS] == KEYS

    seconds = READ_TIMEOUT + 5
    upload = requests.Request("PUT", client.generate_presigned_url("put_object", {"Bucket": "load", "Key": "slow"}))
    upload = upload.prepare()
    upload.body = slow_body(seconds)
    upload.headers["Content-Length"] = str(seconds * 1024)
    with requests.Session() as session:
        assert session.send(upload).status_code == 200
