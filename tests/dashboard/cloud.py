"""A running Kodiak, and API clients that check what the browser has done."""

import json
import os
import re
import subprocess
import uuid

import boto3
import requests
from framework import wait_until

KODIAK = os.environ["KODIAK"]
TIMEOUT = 120
# Part of most names in these tests. If a page took it for markup, the page would have an <xss> element.
MARKUP = "<xss a='1'>\"&amp;"
WEBHOOK = "arn:aws:sqs:::tests"
VERSIONS = {"block-storage": "volume 3.71", "compute": "compute 2.96"}
SUFFIXES = {"image": "/v2", "network": "/v2.0"}


def until(condition, what):
    """Polls until the condition returns something true, and returns that."""
    return wait_until(what, condition, TIMEOUT, interval=0.1)


class Cloud:
    """One data folder. `settings` maps a section of kodiak.toml to keys that replace its own, or to None."""

    enter = ()
    options = ("--listen", "127.0.0.1:0")

    def __init__(self, data, settings=None):
        self.data = data
        self.up()
        if settings:
            self.down()
            self.configure(settings)
            self.up()

    def kodiak(self, *arguments):
        done = subprocess.run([*self.enter, KODIAK, *arguments, "--data", self.data], text=True, capture_output=True)
        assert done.returncode == 0, f"kodiak {arguments}: {done.stderr}"
        return done.stdout

    def up(self):
        self.printed = self.kodiak("up", "-d", *self.options)
        self.endpoints = json.loads((self.data / "endpoints.json").read_text())
        self.url = self.endpoints.get("dashboard")
        self.admin = User(self, "admin", self.endpoints["identity"]["password"], "admin")

    def down(self):
        self.kodiak("down")

    def configure(self, settings):
        text = (self.data / "kodiak.toml").read_text()
        for section, keys in settings.items():
            name = re.escape(section)
            if keys is None:
                text = re.sub(rf"^\[{name}(\..*)?\]\n([^\[\n].*\n|\n)*", "", text, flags=re.MULTILINE)
                continue
            if f"[{section}]" not in text:
                text += f"\n[{section}]\n"
            found = re.search(rf"^\[{name}\]\n(([^\[\n].*\n|\n)*)", text, flags=re.MULTILINE)
            kept = [line for line in found[1].splitlines() if line.split(" =")[0] not in keys]
            added = [f"{key} = {json.dumps(value)}" for key, value in keys.items() if value is not None]
            text = text[: found.start(1)] + "\n".join(added + kept) + "\n" + text[found.end(1) :]
        (self.data / "kodiak.toml").write_text(text)

    def member(self, role="member", name=None, project=None, **attributes):
        """Creates a user who has a role in a new project."""
        tag = uuid.uuid4().hex[:8]
        name, project = name or f"user {tag} {MARKUP}", project or f"project {tag} {MARKUP}"
        self.admin.post("identity", "/projects", project={"name": project})
        self.admin.post("identity", "/users", user={"name": name, "password": f"secret {tag}", **attributes})
        self.grant(name, project, role)
        return User(self, name, f"secret {tag}", project)

    def grant(self, user, project, role):
        names = {"projects": project, "users": user, "roles": role}
        path = "".join(f"/{kind}/{self.admin.find('identity', kind, name)['id']}" for kind, name in names.items())
        self.admin.call("PUT", "identity", path)


class User:
    """A user in one project."""

    def __init__(self, cloud, name, password, project):
        self.cloud, self.name, self.password, self.project = cloud, name, password, project
        response = self.authenticate()
        response.raise_for_status()
        self.token, token = response.headers["X-Subject-Token"], response.json()["token"]
        self.id, self.project_id = token["user"]["id"], token["project"]["id"]
        self.urls = {it["type"]: it["endpoints"][0]["url"] + SUFFIXES.get(it["type"], "") for it in token["catalog"]}

    def authenticate(self, password=None, scope=None):
        domain = {"id": "default"}
        user = {"name": self.name, "domain": domain, "password": password or self.password}
        auth = {"identity": {"methods": ["password"], "password": {"user": user}}}
        auth["scope"] = scope or {"project": {"name": self.project, "domain": domain}}
        return requests.post(self.cloud.endpoints["identity"]["auth_url"] + "/auth/tokens", json={"auth": auth})

    def call(self, method, service, path, check=True, headers=None, **options):
        headers = {"X-Auth-Token": self.token, "OpenStack-API-Version": VERSIONS.get(service), **(headers or {})}
        response = requests.request(method, self.urls[service] + path, headers=headers, **options)
        assert response.ok or not check, f"{method} {path}: {response.status_code} {response.text}"
        return response

    def get(self, service, path, **query):
        return self.call("GET", service, path, params=query).json()

    def post(self, service, path, **body):
        response = self.call("POST", service, path, json=body)
        return response.json() if response.content else None

    def all(self, service, kind, **query):
        suffix = "/detail" if service in VERSIONS else ""
        return self.get(service, f"/{kind}{suffix}", **query)[kind.replace("-", "_")]

    def find(self, service, kind, name):
        return next((item for item in self.all(service, kind) if item["name"] == name), None)

    def wait(self, service, kind, name, **wanted):
        """Waits until the resource with this name has the attributes, and returns it."""

        def ready():
            item = self.find(service, kind, name)
            assert not item or item["status"].lower() != "error", item
            return item and wanted.items() <= item.items() and not item.get("OS-EXT-STS:task_state") and item

        return until(ready, f"{kind} {name} to have {wanted}")

    def gone(self, service, kind, name):
        until(lambda: not self.find(service, kind, name), f"the deletion of {kind} {name}")

    def image(self, name, data=bytes(1 << 20), disk_format="raw", **attributes):
        image = self.post("image", "/images", name=name, disk_format=disk_format, container_format="bare", **attributes)
        headers = {"Content-Type": "application/octet-stream"}
        self.call("PUT", "image", f"/images/{image['id']}/file", data=data, headers=headers)
        return image["id"]

    def key(self):
        """A new S3 key, as the access key and the secret."""
        key = self.post("identity", f"/users/{self.id}/credentials/OS-EC2", tenant_id=self.project_id)["credential"]
        return key["access"], key["secret"]

    def s3(self, key=None):
        access, secret = key or self.key()
        s3 = self.cloud.endpoints["s3"]
        return boto3.client(
            "s3", s3["region"], endpoint_url=s3["url"], aws_access_key_id=access, aws_secret_access_key=secret
        )
