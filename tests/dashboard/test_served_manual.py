"""The dashboard serves the whole manual."""

import html
import re
from pathlib import Path
from urllib.parse import unquote

from by_key import Client, root_key, start
from playwright.sync_api import expect

DOCS = Path(__file__).parents[2] / "docs"


def test_every_page_is_served_and_every_link_leads_to_its_section(new_node):
    node = start(new_node())
    client = Client(node).log_in(root_key(node))
    names = [str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md")]
    pages = {name: client.ok("GET", f"/manual/{name}").text.split("<article")[1] for name in names}

    link = r'(?:href|src)="/p/\w+/manual/([^"#]+)(?:#([^"]+))?"'
    links = {found for text in pages.values() for found in re.findall(link, text)}
    assert len(links) > 500
    for name, anchor in links:
        if name.startswith("images/"):
            assert client.ok("GET", f"/manual/{name}").content == (DOCS / name).read_bytes()
        elif anchor:
            assert f'id="{unquote(html.unescape(anchor))}"' in pages[name], (name, anchor)

    for path in ("missing.md", "..%2FCargo.toml", "images/..%2Fhealth.md", "images"):
        assert client.status("GET", f"/manual/{path}") == 404, path


def test_a_member_reads_the_manual(ui):
    ui.page.locator(".topbar .user").click()
    ui.page.get_by_role("link", name="Manual").click()
    ui.at("The Kodiak manual")
    ui.follow("Concepts")
    expect(ui.main.locator("img")).not_to_have_js_property("naturalWidth", 0)
    ui.check("manual-concepts")

    ui.goto("/manual/configuration.md#section-dashboard")
    expect(ui.main.get_by_role("heading", name="[dashboard]").first).to_be_in_viewport()
    ui.check_fit()
