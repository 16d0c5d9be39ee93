"""Single sign-on and STS's issuers with faulty providers, and on nodes that have joined."""

import html
import json
import tempfile
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import boto3
import pytest
import requests
from nodes import Api, Node, wait_until
from openid_provider import DISCOVERY, Key, Provider
from probes import iam_client, list_status
from self_signed import self_signed

SMALL = ("--replicas", 1, "--part-power", 4)
SECRET = "hunter2 &="
BAD_TOKENS = [
    ({"exp": 1}, "expired"),
    ({"exp": None}, "lacks a valid exp"),
    ({"nbf": 1 << 40}, "not valid yet"),
    ({"alg": "none"}, "signed JWT"),
    ({"alg": "HS256"}, "must be signed with"),
    ({"iss": "https://localhost/other"}, "issuer"),
]


@pytest.fixture(scope="module")
def provider():
    with Provider() as provider:
        yield provider
        provider.shutdown()


@pytest.fixture(autouse=True)
def reset(provider):
    provider.reset()


def start_with_sso(node, provider):
    """Only `work` is registered in Keystone."""
    with node.config.open("a") as config:
        for name in ("work", "other"):
            config.write(f'\n[identity.openid.{name}]\nissuer = "{provider.url}"\naudience = "kodiak"\n')
            config.write(f'[sso.{name}]\nclient_secret = "{SECRET}"\nprotocol = "oidc"\n')
    keystone = node.up().keystone(node.admin_token())
    local = {"user": {"name": "{0}"}, "projects": [{"name": "lab", "roles": [{"name": "member"}]}]}
    for path, body in {
        "identity_providers/work": {"identity_provider": {"remote_ids": [provider.url], "enabled": True}},
        "mappings/all": {"mapping": {"rules": [{"remote": [{"type": "OIDC-sub"}], "local": [local]}]}},
        "identity_providers/work/protocols/oidc": {"protocol": {"mapping_id": "all"}},
    }.items():
        keystone("PUT", f"/OS-FEDERATION/{path}", json=body)
    return node


@pytest.fixture(scope="module")
def node(provider):
    with tempfile.TemporaryDirectory(prefix="kodiak-") as folder:
        node = Node(Path(folder) / "data")
        try:
            node.up().stop()
            yield start_with_sso(node, provider)
            assert "hunter2" not in node.log_text() and "eyJ" not in node.log_text()
        finally:
            node.kill()


class Browser(requests.Session):
    def __init__(self, node, provider):
        super().__init__()
        self.trust_env, self.url, self.provider, self.name = False, node.endpoints()["dashboard"], provider, "work"

    def press(self, **form):
        return self.post(f"{self.url}/login/sso/{self.name}", {"binding": "b", **form}, headers={"Origin": self.url})

    def begin(self, **form):
        """The query that the provider would get."""
        return dict(parse_qsl(urlsplit(self.press(**form).headers["Refresh"].removeprefix("0; url=")).query))

    def come_back(self, begun, **query):
        query = {"state": begun["state"], "code": "c", **query}
        return self.get(f"{self.url}/login/sso/{self.name}", params=query, allow_redirects=False)

    def finish(self, begun, key=None, **claims):
        claims = {"iss": self.provider.url, "nonce": begun["nonce"], **claims}
        self.provider.responses["/token"] = {"id_token": (key or self.provider.key).token(**claims)}
        return self.come_back(begun)


@pytest.fixture
def browser(node, provider):
    return Browser(node, provider)


def assert_refused(response, message):
    assert response.status_code >= 400 and message in html.unescape(response.text), response.text
    assert "kodiak_session" not in response.headers.get("Set-Cookie", "")


def audited(node, field, *terms):
    return [json.loads(line)[field] for line in node.cli("audit", "--json", *terms).stdout.splitlines()]


def test_a_bad_id_token_logs_nobody_in(browser, node):
    unbound = [(claims, "invalid response") for claims in ({"nonce": "x"}, {"nonce": None}, {"azp": "x"})]
    for claims, message in [*BAD_TOKENS, *unbound, ({"aud": "x"}, "audience"), ({"key": Key()}, "signature")]:
        assert_refused(browser.finish(browser.begin(), **claims), message)
        assert claims.get("alg") or audited(node, "result", "service=dashboard")[0] == "denied", claims
    assert browser.finish(browser.begin(), aud=["kodiak", "x"], azp="kodiak").status_code == 303


def test_a_faulty_provider_is_reported(browser, provider, node):
    for body, message in [
        (None, "work is unavailable"),
        ({"id_token": "x" * (1 << 20)}, "work is unavailable"),
        ({"error": "invalid_client"}, "refused the login: invalid_client"),
        ({"id_token": "a.b.c"}, "invalid response"),
        ([], "invalid response"),
    ]:
        provider.responses["/token"] = body
        assert_refused(browser.come_back(browser.begin()), message)
    good = provider.responses[DISCOVERY]
    for body in (None, {}, good | {"issuer": f"{provider.url}/x"}, good | {"authorization_endpoint": "javascript:1"}):
        provider.responses[DISCOVERY] = body
        assert_refused(browser.press(), "work is unavailable")
    assert "more than 1048576 bytes" in node.log_text() and "names another issuer" in node.log_text()


def test_a_login_ends_once_with_the_browser_and_provider_that_began_it(browser, node, provider):
    begun, provider.form = browser.begin(), {}
    assert_refused(Browser(node, provider).finish(begun), "another browser")
    for state in ("", "a" + "é" * 20, begun["state"][:-1]):
        assert_refused(browser.come_back(begun, state=state), "another browser")
    assert_refused(browser.come_back(browser.begin(), iss=f"{provider.url}/x"), "invalid response")
    browser.name = "other"
    assert_refused(browser.finish(begun), "another browser")
    assert provider.form == {}
    assert_refused(browser.finish(browser.begin()), "other is disabled or not registered")
    browser.name = "work"
    assert browser.finish(begun).status_code == 303
    assert_refused(browser.finish(begun), "another browser")
    assert browser.post(f"{browser.url}/login/sso/work", {"a": 1}, headers={"Origin": provider.url}).status_code == 403
    browser.name = "unknown"
    assert browser.press().status_code == browser.come_back(begun).status_code == 404


def test_each_tab_returns_to_its_own_local_link(browser):
    tabs = [browser.begin(next=link) for link in ("/buckets", "//localhost/", "/" + "x" * 5000)]
    assert [browser.finish(tab).headers["Location"] for tab in tabs] == ["/buckets", "/", "/"]
    for _ in range(10):
        browser.begin()
    assert sum("kodiak_sso" in cookie.name for cookie in browser.cookies) == 3


def test_the_secret_is_in_the_form_only_if_the_provider_needs_that(browser, provider):
    assert browser.finish(browser.begin()).status_code == 303 and "client_secret" not in provider.form
    provider.responses[DISCOVERY]["token_endpoint_auth_methods_supported"] = ["client_secret_post"]
    assert browser.finish(browser.begin()).status_code == 303 and provider.form["client_secret"] == SECRET


@pytest.mark.long
def test_a_joined_node_finishes_a_login_that_another_began(new_node, new_database, provider):
    first = start_with_sso(new_node().init(*SMALL, KODIAK_DATABASE=new_database()), provider)
    browser = Browser(first, provider)
    begun = browser.begin()
    browser.url = new_node("n2").join(first).up().endpoints()["dashboard"]
    assert browser.finish(begun).status_code == 303 and provider.form["redirect_uri"] == begun["redirect_uri"]
    assert browser.get(f"{browser.url}/buckets", allow_redirects=False).status_code == 200


def trust(node, url, name):
    """The ARN of a new role for the issuer's subject `ada`."""
    iam = iam_client(node)
    arn = iam.create_open_id_connect_provider(Url=url, ClientIDList=["kodiak"])["OpenIDConnectProviderArn"]
    statement = {"Effect": "Allow", "Principal": {"Federated": arn}, "Action": "sts:AssumeRoleWithWebIdentity"}
    statement["Condition"] = {"StringEquals": {f"{url.split('//')[1]}:sub": "ada"}}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    return iam.create_role(RoleName=name, AssumeRolePolicyDocument=policy)["Role"]["Arn"]


def assume(node, role, token):
    form = {"Action": "AssumeRoleWithWebIdentity", "Version": "2011-06-15", "RoleSessionName": "test"}
    form |= {"RoleArn": role, "WebIdentityToken": token}
    return Api(node.endpoints()["s3"]["url"]).send("POST", "/", data=form)


def test_a_joined_node_without_a_database_verifies_web_tokens(new_node, provider):
    first, old, new = new_node().init(*SMALL), Key(), Key()
    pods, down, theirs = (f"{provider.url}/{name}" for name in ("pods", "down", "theirs"))
    (first.folder / "pods.json").write_text(json.dumps(old.jwks))
    with first.config.open("a") as config:
        config.write(f'\n[proxy.issuer.pods]\nurl = "{pods}"\njwks_file = "pods.json"\n')
        config.write(f'[proxy.issuer.web]\nurl = "{provider.url}/"\n[proxy.issuer.down]\nurl = "{down}"\n')
        config.write(f'[proxy.issuer.theirs]\nurl = "{theirs}"\naccounts = ["AUTH_theirs"]\n')
    second = new_node("n2").join(first.up(), "--roles", "proxy").up()
    assert assume(second, trust(first, provider.url, "web"), provider.key.token(iss=provider.url)).ok
    assert_refused(assume(second, trust(first, down, "down"), old.token(iss=down)), "IDPCommunicationError")
    with pytest.raises(Exception, match="CreateOpenIDConnectProvider"):
        trust(first, theirs, "theirs")

    role = trust(first, pods, "pods")
    assert assume(first, role, old.token(iss=pods)).ok and assume(second, role, old.token(iss=pods)).ok
    for claims, message in BAD_TOKENS:
        assert_refused(assume(second, role, old.token(**{"iss": pods} | claims)), message)
    assert_refused(assume(second, role, provider.key.token(iss=pods)), "signature")
    [copy] = second.folder.glob("issuer-*-jwks.json")
    copy.write_text("{")
    assert_refused(assume(second, role, old.token(iss=pods)), "IDPCommunicationError")
    copy.write_text(json.dumps(new.jwks))
    assert assume(second, role, new.token(iss=pods)).ok
    assert_refused(assume(second, role, old.token(iss=pods)), "signature")
    assert audited(second, "result", "service=sts")[0] == "denied"
    new.jwks["keys"][1]["n"] += "=="
    for encoding in ("utf-8", "utf-16-le", "utf-16-be"):
        copy.write_text("\ufeff" + json.dumps(new.jwks), encoding)
        assert assume(second, role, new.token(iss=pods)).ok


def test_a_federated_users_keys_are_audited_and_end_with_the_access(new_node, provider):
    node = new_node().up()
    node.stop()
    keystone = start_with_sso(node, provider).keystone(node.admin_token())
    project = keystone.create("/projects", project={"name": "lab"})["id"]
    group = keystone.create("/groups", group={"name": "devs"})["id"]
    [role] = keystone("GET", "/roles?name=member").json()["roles"]
    keystone("PUT", f"/projects/{project}/groups/{group}/roles/{role['id']}")
    rule = {"remote": [{"type": "OIDC-sub"}, {"type": "OIDC-groups"}]}
    rule["local"] = [{"user": {"id": "{0}", "name": "a@x.org"}, "group_ids": "{1}"}]
    keystone("PATCH", "/OS-FEDERATION/mappings/all", json={"mapping": {"rules": [rule]}})
    work, browser = "/OS-FEDERATION/identity_providers/work", Browser(node, provider)

    def log_in(method, given, **scope):
        body = {"auth": {"identity": {"methods": [method], method: given}, **scope}}
        return Api(keystone.url).send("POST", "/auth/tokens", json=body)

    bearer = {"Authorization": f"Bearer {provider.key.token(iss=provider.url, groups=[group])}"}
    token = Api(keystone.url, bearer)("POST", f"{work}/protocols/oidc/auth").headers["X-Subject-Token"]
    scoped = log_in("token", {"id": token}, scope={"project": {"id": project}})
    own = Api(f"{keystone.url}/users/{scoped.json()['token']['user']['id']}")
    own.headers["X-Auth-Token"] = scoped.headers["X-Subject-Token"]
    key = own("POST", "/credentials/OS-EC2", json={"tenant_id": project}).json()["credential"]
    app = own.create("/application_credentials", application_credential={"name": "laptop"})
    assert_refused(browser.finish(browser.begin(), sub="new", groups=[group]), "rename or delete that user")

    def client(service, *secrets):
        s3 = node.endpoints()["s3"]
        return boto3.Session(*secrets).client(service, s3["region"], endpoint_url=s3["url"])

    s3, iam, sts = (client(service, key["access"], key["secret"]) for service in ("s3", "iam", "sts"))
    issued = sts.get_session_token()["Credentials"]
    session = client("s3", issued["AccessKeyId"], issued["SecretAccessKey"], issued["SessionToken"])
    s3.create_bucket(Bucket="mine")
    iam.create_user(UserName="app", Path="/team/")
    issued = iam.create_access_key(UserName="app")["AccessKey"]
    client("sts", issued["AccessKeyId"], issued["SecretAccessKey"]).get_session_token()
    for term in ("user=a@x.org", "project=lab", f"project={project}"):
        assert {"CreateBucket", "CreateAccessKey", "GetSessionToken"} <= set(audited(node, "action", term))
    assert audited(node, "action", "user=app") == ["GetSessionToken"]

    def expect(status):
        wait_until(f"the keys get {status}", lambda: list_status(s3) == list_status(session) == status)

    for enabled in (False, True):
        keystone("PATCH", work, json={"identity_provider": {"enabled": enabled}})
        expect(200 if enabled else 403)
        assert log_in("application_credential", {"id": app["id"], "secret": app["secret"]}).ok == enabled
    assert_refused(browser.finish(browser.begin(), groups=[]), "no mapping rule")
    expect(403)
    browser.finish(browser.begin(), groups=[group])
    expect(200)
    keystone("DELETE", work)
    expect(403)


@pytest.mark.long
def test_a_provider_may_have_a_self_signed_certificate(new_node, root):
    certificate = self_signed(root / "provider.crt")
    node = new_node().up("--devices", 1)
    node.stop()
    with Provider(certificate) as provider:
        start_with_sso(node, provider).configure("identity.openid.work", ca_file=str(certificate))
        node.configure("proxy.issuer.web", url=provider.url, ca_file=str(certificate)).restart()

        browser = Browser(node, provider)
        assert browser.finish(browser.begin()).status_code == 303
        role = trust(node, provider.url, "web")
        token = provider.key.token(iss=provider.url)
        assert assume(node, role, token).ok

        node.configure("proxy.issuer.web", ca_file=str(self_signed(root / "other.crt"))).restart()
        assert_refused(assume(node, role, token), "IDPCommunicationError")
        provider.shutdown()
