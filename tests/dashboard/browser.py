"""The dashboard in Chromium, operated by its labels as a user would."""

import os
from pathlib import Path

from playwright.sync_api import expect

AXE = (Path(__file__).parents[2] / "dashboard/node_modules/axe-core/axe.min.js").read_text()
SCREENSHOTS = os.environ.get("KODIAK_SCREENSHOTS")
COUNT = """
    const count = (name) => (sessionStorage[name] = Number(sessionStorage[name] ?? 0) + 1);
    addEventListener("pointerdown", (event) => event.target.closest(".login") || count("clicks"), true);
    addEventListener("submit", (event) => event.target.closest("dialog") && count("forms"), true);
"""
#: What is cut off, or needs sideways scrolling.
# The network topology is a picture with a column for each device, so it scrolls by design.
CLIPPED = """() => [...document.querySelectorAll("html, .scroll:not(:has(.topology)), .prose, th, td")]
    .filter((it) => it.clientWidth > 0 && it.scrollWidth > it.clientWidth + 1)
    .map((it) => `${it.tagName} needs ${it.scrollWidth} of ${it.clientWidth} px: ${it.textContent.trim().slice(0, 80)}`)
"""
expect.set_options(timeout=30_000)


def is_submission(request):
    return request.method == "POST" and "/forms/" in request.url


class Dashboard:
    """One browser tab. `commands` collects the equivalent command of every form that is submitted."""

    def __init__(self, page, cloud):
        self.page, self.cloud, self.errors, self.commands = page, cloud, [], []
        self.main, self.dialog = page.locator("#main"), page.locator("dialog")
        page.add_init_script(f"if (window === top) {{{COUNT}}}")
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on(
            "console", lambda message: "Content Security Policy" in message.text and self.errors.append(message.text)
        )

    @property
    def clicks(self):
        """Clicks since the login."""
        return self.page.evaluate("Number(sessionStorage.clicks ?? 0)")

    @property
    def forms(self):
        return self.page.evaluate("Number(sessionStorage.forms ?? 0)")

    def enter(self, name, password):
        self.page.get_by_label("User name").fill(name)
        self.page.get_by_label("Password", exact=True).fill(password)
        self.page.get_by_role("button", name="Log in").click()

    def log_in(self, user):
        self.goto("/login")
        self.enter(user.name, user.password)
        self.at("Overview")
        self.page.wait_for_load_state()
        return self

    def goto(self, path):
        return self.page.goto(self.cloud.url + path)

    def at(self, title):
        expect(self.page.locator("h1")).to_have_text(title)

    def section(self, name):
        self.page.locator(".sidebar").get_by_role("link", name=name, exact=True).click()
        self.at(name)

    def follow(self, name):
        self.main.get_by_role("link", name=name, exact=True).first.click()
        self.at(name)

    def tab(self, name):
        link = self.page.locator(".tabs").get_by_role("link", name=name, exact=True)
        link.click()
        expect(link).to_have_attribute("aria-current", "page")

    def row(self, text):
        return self.main.locator("tbody tr", has_text=text)

    def press(self, name):
        self.main.get_by_role("button", name=name).first.click()

    def choose(self, action, row=None):
        """Picks an action of a row or of the page, from its buttons or its menu. It waits until it is offered."""
        scope = self.row(row).first if row else self.page.locator(".heading")
        item = scope.locator(".item, [data-form]").and_(scope.get_by_text(action, exact=True))
        item.wait_for(state="attached")
        if not item.is_visible():
            scope.locator("[data-menu]").click()
        item.click()

    def fill(self, fields):
        expect(self.dialog.locator("form")).to_be_visible()
        for label, value in fields.items():
            control = self.dialog.get_by_label(label, exact=True).or_(
                self.dialog.get_by_label(f"{label} optional", exact=True)
            )
            if not control.is_visible():
                self.dialog.get_by_text("More options").click()
            if isinstance(value, bool):
                control.set_checked(value)
            elif isinstance(value, Path):
                control.set_input_files(value)
            elif control.evaluate("element => element.tagName") == "SELECT":
                control.select_option(control.locator("option", has_text=value).first.get_attribute("value"))
            else:
                control.fill(str(value))

    def command(self):
        expect(self.dialog.locator("[aria-busy]")).to_have_count(0)
        return "".join(self.dialog.locator(".command code").all_text_contents())

    def send(self, fields=None, check=None):
        self.fill(fields or {})
        self.commands.append(self.command())
        if check:
            self.check(check)
        with self.page.expect_response(lambda response: is_submission(response.request)) as posted:
            self.dialog.locator("button.primary").click()
        return posted.value

    def submit(self, fields=None, check=None):
        response = self.send(fields, check)
        assert response.ok, response.text()
        expect(self.dialog).to_be_hidden()

    def refused(self, fields, message):
        """Submits a form that must fail, and leaves it open."""
        assert not self.send(fields).ok
        self.commands.pop()
        expect(self.dialog.get_by_role("alert")).to_contain_text(message)

    def close(self):
        self.page.keyboard.press("Escape")
        expect(self.dialog).to_be_hidden()

    def revealed(self, title):
        section = self.dialog.locator(".code", has=self.page.get_by_role("heading", name=title, exact=True))
        return section.locator("code").text_content()

    def upload(self, *files, replace=False):
        with self.page.expect_file_chooser() as chooser:
            self.main.get_by_role("button", name="Upload", exact=True).click()
        chooser.value.set_files(files)
        if replace:
            self.page.get_by_role("button", name="Replace all").click()
        self.finish()

    def select(self, *names, action):
        for name in names:
            self.main.get_by_label(f"Select {name}", exact=True).check()
        self.main.locator(".selection").get_by_role("button", name=action).click()

    def finish(self):
        """Waits until all long operations have succeeded."""
        expect(self.page.locator(".upload")).to_have_count(0)

    def check_fit(self):
        """Checks that no table is clipped on a phone or a small laptop."""
        size = self.page.viewport_size
        for width in (390, 1366):
            self.page.set_viewport_size({"width": width, "height": size["height"]})
            clipped = self.page.evaluate(CLIPPED)
            assert clipped == [], f"{self.page.url} at {width} px: {clipped}"
        self.page.set_viewport_size(size)

    def check(self, name):
        """Checks the page for injected markup, for clipping and, in both colour schemes, for accessibility."""
        assert self.page.locator("xss").count() == 0
        self.check_fit()
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(AXE)
        for scheme, options in (("dark", {"runOnly": ["color-contrast"]}), ("light", {})):
            self.page.emulate_media(color_scheme=scheme)
            run = "options => axe.run({...options, iframes: false, preload: false, resultTypes: ['violations']})"
            found = self.page.evaluate(run, options)["violations"]
            serious = [it for it in found if it["impact"] in ("serious", "critical")]
            assert not serious, [(scheme, it["id"], it["nodes"][0]["html"], it["nodes"][0]["any"]) for it in serious]
            if SCREENSHOTS:
                whole = not self.dialog.is_visible()
                self.page.screenshot(path=f"{SCREENSHOTS}/{name}-{scheme}.png", full_page=whole)
                size = self.page.viewport_size
                self.page.set_viewport_size({"width": 390, "height": 800})
                self.page.screenshot(path=f"{SCREENSHOTS}/{name}-{scheme}-narrow.png", full_page=whole)
                self.page.set_viewport_size(size)
