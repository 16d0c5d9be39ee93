"""What each service says it serves, tried with inputs that nobody thought of."""

import pytest
from conftest import Store, connect, down, up
from keystoneauth1 import session
from keystoneauth1.identity import v3

CHECKS = "status_code_conformance,content_type_conformance,response_schema_conformance"


def check_document(store, url, token, *options):
    """An administrator may send anything: every response is one that the document has, and 500 is not among them."""
    store.run("schemathesis", "run", f"{url}/openapi.json", "--url", url, "--seed", "1",
              "--generation-database", "none", "--header", f"X-Auth-Token: {token}", *options, timeout=1200)


def test_identity_is_as_its_document_says(store):
    login = store.endpoints["identity"]
    admin = v3.Password(login["auth_url"], username="admin", password=login["password"], user_domain_id="default",
                        system_scope="all")
    url = login["auth_url"].removesuffix("/v3")
    check_document(store, url, admin.get_token(session.Session()), "--checks", f"not_a_server_error,{CHECKS}",
                   "--max-examples", "15", "--phases", "examples,coverage,fuzzing")


@pytest.fixture(scope="module")
def disposable(tmp_path_factory):
    """A cloud of its own, because the generated requests leave resources in the administrator's project."""
    data = tmp_path_factory.mktemp("openapi") / "data"
    yield Store(data, up(data))
    down(data)


@pytest.mark.parametrize("service", ["image", "volume", "network", "compute"])
def test_other_services_are_as_their_documents_say(disposable, service):
    scheme, _, address, *_ = disposable.endpoints[service].split("/")
    with connect(disposable.endpoints["identity"]) as cloud:
        check_document(disposable, f"{scheme}//{address}", cloud.auth_token, "--checks", CHECKS,
                       "--max-examples", "3", "--phases", "fuzzing")
