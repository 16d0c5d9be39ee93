"""A data folder from before the compute and network services gains them with `kodiak enable`."""

import pytest
from dataset import assert_same_bytes
from dataset.s3 import OBJECTS
from harness.client import Api


@pytest.mark.once
@pytest.mark.lacks("servers")
def test_enable_adds_compute_and_network(deployment, runner):
    assert not deployment.first.endpoints().keys() & {"compute", "network", "dashboard"}
    deployment.first.cli("enable", "network", "compute", "dashboard")

    client = runner.restart()

    login = client.identity("POST", "/auth/tokens", json=client.login_request("writer"))
    catalog = {service["type"]: service["endpoints"][0]["url"] for service in login.json()["token"]["catalog"]}
    token = login.headers["X-Subject-Token"]
    flavors = Api(catalog["compute"]).with_token(token)("GET", "/flavors").json()["flavors"]
    assert "m1.tiny" in [flavor["name"] for flavor in flavors]
    networks = Api(catalog["network"]).with_token(token)("GET", "/v2.0/networks").json()["networks"]
    assert "public" in [network["name"] for network in networks]
    assert "<html" in Api(deployment.first.endpoints()["dashboard"])("GET", "/").text
    assert_same_bytes(client.swift("GET", "/objects/replaced").content, OBJECTS["replaced"])
