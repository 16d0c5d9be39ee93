"""Who may call the admin API and Kodiak's other routes, and what the API returns."""

import json

import pytest
from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError
from framework import Api, Laptop, Sandbox, run

#: The commands that a read-only key may run with only their required parameters.
READING = {
    "maintenance/status",
    "admin/commands",
    "admin/list",
    "bucket/quota",
    "check",
    "checkpoint/list",
    "cluster/class/list",
    "cluster/dispersion",
    "cluster/policy/list",
    "cluster/status",
    "cluster/watch",
    "config",
    "config/get",
    "config/history",
    "host/list",
    "key/root",
    "logs",
    "node/may-stop",
    "status",
    "user/list",
}
#: These concern only the signer's own key.
OWN_KEY = {"credentials", "login", "logout"}
#: A reading command becomes a change with one of these.
CHANGING_PARAMETERS = [
    ("bucket/quota", {"bucket": "photos", "bytes": 1}),
    ("check", {"accept_loss": True}),
    ("check", {"confirm_cleanup": True}),
    ("key/root", {"end_old": "now"}),
    ("key/root", {"use_configured": True}),
]
#: A client on another computer, as a trusted proxy reports it.
FAR_AWAY = {"X-Forwarded-For": "192.0.2.7"}


class Cloud:
    """A node with an object, and a key of each kind."""

    def __init__(self, sandbox):
        self.node = sandbox.new_node().up("--services", "none", "--devices", 1)
        self.node.configure("forwarding", trusted_proxies=["127.0.0.1"])
        with self.node.config.open("a") as config:
            for name, role in [("tenant", "admin"), ("reseller", "reseller_admin")]:
                config.write(f'\n[[user]]\naccount = "{name}"\nname = "u"\nkey = "secret-of-{name}"\n{role} = true\n')
        self.node.restart()
        self.node.s3().create_bucket(Bucket="photos", ACL="private")
        self.node.s3().put_object(Bucket="photos", Key="cat", Body=b"meow")

        s3 = self.node.endpoints()["s3"]
        self.url = s3["url"]
        self.keys = {name: (f"{name}:u", f"secret-of-{name}") for name in ["tenant", "reseller"]}
        self.keys |= {"root": (s3["access_key"], s3["secret_key"]), "nobody": None}
        limited = json.loads(self.node.cli("key", "create", "--bucket", "photos", "--json").stdout)
        self.keys["limited"] = (limited["access_key"], limited["secret_key"])

        self.laptops = {}
        for name, options in [("full", []), ("read-only", ["--read-only"]), ("apply", ["--apply"]), ("revoked", [])]:
            self.laptops[name] = Laptop(sandbox.folder / name).log_in(self.node, name, *options)
            self.keys[name] = tuple(self.laptops[name].s3_keys().values())
        self.node.cli("admin", "revoke", "revoked")

    def send(self, signer, method, path, body=b"", headers=None):
        request = AWSRequest(method, self.url + path, data=body)
        if self.keys[signer]:
            S3SigV4Auth(Credentials(*self.keys[signer]), "s3", "us-east-1").add_auth(request)
        return Api(self.url, dict(request.headers) | (headers or {})).send(method, path, data=body)

    def call(self, signer, command, parameters=None, headers=None):
        return self.send(signer, "POST", f"/_admin/v1/{command}", json.dumps(parameters or {}).encode(), headers)

    def commands(self):
        """Each command of the OpenAPI document, with parameters that pass its checks."""
        document = self.send("root", "GET", "/_admin/openapi.json").json()
        examples = {"integer": 3, "number": 1, "array": ["x"], "string": "/x"}
        for path, operation in document["paths"].items():
            schema = operation["post"]["requestBody"]["content"]["application/json"]["schema"]
            parameters = {name: examples[schema["properties"][name]["type"]] for name in schema["required"]}
            command = path.removeprefix("/_admin/v1/")
            extra = {"admin/token": {"name": "x"}, "cluster/policy/add": {"replicas": 1}}.get(command, {})
            yield command, parameters | extra


@pytest.fixture(scope="module")
def cloud():
    with Sandbox() as sandbox:
        yield Cloud(sandbox)


def events(response):
    assert response.status_code == 200, response.text
    return [json.loads(line) for line in response.text.splitlines()]


@pytest.mark.parametrize("signer", ["nobody", "tenant", "limited", "revoked"])
def test_every_command_refuses_a_caller_who_is_no_administrator(cloud, signer):
    commands = dict(cloud.commands())
    assert commands.keys() > READING | OWN_KEY

    statuses = {name: cloud.call(signer, name, parameters).status_code for name, parameters in commands.items()}

    assert statuses == dict.fromkeys(commands, 403)
    assert cloud.send(signer, "GET", "/_admin/openapi.json").status_code == 403


@pytest.mark.parametrize(("signer", "allowed"), [("read-only", READING), ("reseller", READING), ("apply", set())])
def test_a_limited_administrator_runs_only_the_commands_of_its_scope(cloud, signer, allowed):
    commands = {name: it for name, it in cloud.commands() if signer == "reseller" or name not in OWN_KEY}

    statuses = {name: cloud.call(signer, name, parameters).status_code for name, parameters in commands.items()}

    assert statuses == {name: 200 if name in allowed else 403 for name in commands}
    assert {cloud.call(signer, *change).status_code for change in CHANGING_PARAMETERS} == {403}


def test_only_administrators_of_the_cloud_learn_who_uses_the_chunks(cloud):
    statuses = {name: cloud.send(name, "POST", "/_admin/chunks", b'{"limit": 1}').status_code for name in cloud.keys}
    assert statuses == {name: 200 if name in {"root", "full", "read-only"} else 403 for name in cloud.keys}


@pytest.mark.parametrize("signer", ["read-only", "apply", "revoked"])
def test_only_a_full_key_reaches_objects_secrets_and_iam(cloud, signer):
    requests = [
        ("GET", "/photos/cat"),
        ("GET", "/photos"),
        ("PUT", "/photos/dog"),
        ("DELETE", "/photos/cat"),
        ("PUT", "/other"),
        ("GET", "/photos/cat?kodiak-audit="),
        ("GET", "/?kodiak-keyring="),
        ("POST", "/?kodiak-keys="),
        ("POST", "/?kodiak-credentials=rotate"),
        ("POST", "/?kodiak-move=start"),
        ("POST", "/?kodiak-transfer=buckets"),
        ("POST", "/?kodiak-rewind="),
        ("POST", "/?kodiak-import-users="),
        ("GET", "/?Action=GetSessionToken"),
        ("GET", "/?Action=CreateUser&UserName=x"),
    ]
    assert {request: cloud.send(signer, *request).status_code for request in requests} == dict.fromkeys(requests, 403)
    assert cloud.send("full", "GET", "/photos/cat").content == b"meow"


def test_a_read_only_key_sees_the_state_but_no_secret(cloud):
    laptop = cloud.laptops["read-only"]
    commands = ["status", "config", "logs", "bucket list", "key list", "usage", "audit", "export", "admin list"]

    printed = "".join(laptop.cli(*command.split()).stdout for command in commands)

    assert "photos" in printed
    assert [name for name, key in cloud.keys.items() if key and key[1] in printed] == []


def test_an_apply_key_applies_its_accounts_file_and_nothing_else(cloud, root):
    laptop = Laptop(root / "ci").log_in(cloud.node, "tenant-ci", "--apply", "--account", "AUTH_tenant")
    file = root / "store.yaml"
    file.write_text("buckets:\n  declared: {}\nend: true\n")

    laptop.cli("apply", file)

    assert "<Name>declared<" in cloud.send("tenant", "GET", "/").text
    assert "declared" not in cloud.send("root", "GET", "/").text
    assert "photos" not in laptop.cli("export").stdout
    assert "may only run `kodiak apply`" in laptop.refusal("bucket", "list")
    assert "read-only" in cloud.laptops["read-only"].refusal("apply", file)
    assert "AUTH_typo" in cloud.node.cli("admin", "token", "x", "--apply", "--account", "AUTH_typo", check=False).stderr


def test_plain_http_from_another_computer_only_reads(cloud):
    assert events(cloud.call("root", "status", headers=FAR_AWAY))[-1]["event"] == "result"

    for command, parameters in [("admin/token", {"name": "sniffed"}), ("credentials", {}), ("queue/list", {})]:
        refused = cloud.call("full", command, parameters, FAR_AWAY)
        assert refused.status_code == 403 and "needs TLS" in refused.text

    behind_tls = FAR_AWAY | {"X-Forwarded-Proto": "https"}
    assert events(cloud.call("root", "admin/token", {"name": "proxied"}, behind_tls))[-1]["exit_code"] == 0


def test_a_presigned_url_runs_no_command(cloud):
    request = AWSRequest("POST", f"{cloud.url}/_admin/v1/status")
    S3SigV4QueryAuth(Credentials(*cloud.keys["root"]), "s3", "us-east-1").add_auth(request)

    assert not Api(request.url).send("POST").ok


def test_sessions_and_limited_keys_end_with_their_admin_key(cloud, root):
    laptop = Laptop(root / "laptop").log_in(cloud.node, "leaving")
    limited = laptop.json("key", "create", "--bucket", "photos")
    app = cloud.node.s3(aws_access_key_id=limited["access_key"], aws_secret_access_key=limited["secret_key"])
    assert app.get_object(Bucket="photos", Key="cat")["Body"].read() == b"meow"

    assert "ends 1 limited key" in cloud.node.cli("admin", "revoke", "leaving").stdout

    with pytest.raises(ClientError, match="InvalidAccessKeyId"):
        app.get_object(Bucket="photos", Key="cat")


def test_curl_gets_the_events_that_the_manual_shows(cloud):
    user = ":".join(cloud.keys["full"])
    signing = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", user, "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]

    url = f"{cloud.url}/_admin/v1/status"
    printed = run("curl", "--silent", "--noproxy", "*", *signing, "--json", '{"max_used": 100}', url).stdout

    found = [event for event in map(json.loads, printed.splitlines()) if event["event"] != "heartbeat"]
    assert [event["event"] for event in found] == ["accepted", "output", "result"]
    assert found[0]["addresses"] == {found[0]["node"]: cloud.url}
    assert found[1]["text"].startswith("Health") and found[2]["value"]["health"] == "unprotected"


@pytest.mark.parametrize(
    ("path", "body", "message"),
    [
        ("v1/status", b'{"later": 1}', "has no parameter"),
        ("v1/later", b"", "has no command"),
        ("v2/status", b"", "admin API is below"),
        ("v1/status", b"[]", "not a JSON object"),
        ("v1/status", b" " * 600_000, "is longer than"),
    ],
    ids=["parameter", "command", "version", "array", "size"],
)
def test_a_request_that_the_node_does_not_understand_is_refused(cloud, path, body, message):
    response = cloud.send("root", "POST", f"/_admin/{path}", body)
    assert response.status_code in (400, 404) and message in response.text


def test_status_takes_an_endpoint_and_the_root_key(cloud, root):
    keys = dict(zip(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"], cloud.keys["root"], strict=True))
    assert Laptop(root / "laptop").cli("status", "--endpoint", cloud.url, **keys).stdout.startswith("Health")


def test_the_audit_trail_names_the_key_of_each_change_and_refusal(cloud):
    cloud.laptops["full"].cli("bucket", "quota", "photos", "--objects", 1000)
    cloud.laptops["full"].cli("bucket", "create", "audited")
    cloud.laptops["read-only"].refusal("user", "remove", "app")

    entries = map(json.loads, cloud.node.cli("audit", "--all", "--json", "admin-key/").stdout.splitlines())

    assert {(it["user"], it["action"], it["resource"], it["result"]) for it in entries} >= {
        ("kodiak:admin-key/full", "RunCommand", "bucket quota photos --objects 1000", "success"),
        ("kodiak:admin-key/full", "CreateBucket", "audited", "success"),
        ("kodiak:admin-key/read-only", "RunCommand", "v1/user/remove", "denied"),
    }
