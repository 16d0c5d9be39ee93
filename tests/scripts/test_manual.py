"""The manual has valid links, complete indexes, short guides, and the metrics of the source."""

import re
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"

#: Bytes that a guide may have.
GUIDE_LIMIT = 12 * 1024
#: Pages for look-up, which are as long as their subject.
REFERENCE = {
    "benchmarks.md",
    "commands.md",
    "compatibility.md",
    "configuration.md",
    "health.md",
    "metrics.md",
    "permissions-identity.md",
    "permissions-images.md",
    "s3-operations.md",
}


def prose(page):
    """The page without its code blocks, whose comments look like headings."""
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(), flags=re.M | re.S)


def links(page):
    """Yields the file and the anchor of each relative link."""
    for target in re.findall(r"\]\((?!\w+:)([^)\s]+)\)", prose(page)):
        path, _, anchor = target.partition("#")
        yield (page.parent / path).resolve() if path else page, anchor


def anchors(page):
    """The anchors that GitHub gives the headings. It numbers repeated ones."""
    headings = re.findall(r"^#+ (.+)", prose(page), re.M)
    slugs = Counter(re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings)
    return {f"{slug}-{n}" if n else slug for slug, count in slugs.items() for n in range(count)}


def test_every_link_resolves():
    broken = [
        f"{page.relative_to(ROOT)}: {file}#{anchor}"
        for page in [*ROOT.glob("*.md"), *DOCS.rglob("*.md")]
        for file, anchor in links(page)
        if not file.exists() or (anchor and file.suffix == ".md" and anchor not in anchors(file))
    ]
    assert not broken, "\n".join(broken)


def test_every_page_is_in_an_index():
    listed = {file for index in DOCS.rglob("README.md") for file, _ in links(index)}
    assert set(DOCS.rglob("*.md")) - listed - {DOCS / "README.md"} == set()


def test_every_guide_is_short():
    sizes = {page.name: page.stat().st_size for page in DOCS.glob("*.md")}
    assert sizes.keys() >= REFERENCE, "remove the pages that no longer exist from the exemptions"

    guides = {name: size for name, size in sizes.items() if name not in REFERENCE}
    too_long = {name: size for name, size in guides.items() if size > GUIDE_LIMIT}
    assert not too_long, "split these guides by subject, and do not compress their sentences"


def test_the_reference_has_exactly_the_metrics_of_the_source():
    recorded = set()
    for file in [*ROOT.glob("*/src/**/*.rs"), *ROOT.glob("*-plane/*/src/**/*.rs")]:
        for kind, name in re.findall(r'\b(counter|gauge|histogram)!\(\s*(?:"(\w+)")?', file.read_text()):
            assert name, f"{file}: name each metric with a string literal, so that this test finds it"
            recorded.add((name, kind))
    documented = re.findall(r"^\| `(\w+)[^`]*` \| (\w+) \|", (DOCS / "metrics.md").read_text(), re.M)
    assert recorded
    assert set(documented) == recorded
