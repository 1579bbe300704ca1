"""Links in Markdown files lead to files and headings, and the source files named there exist."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

from tests.docs import markdown
from tests.program import ROOT


def broken_links(page: Path) -> list[str]:
    broken = []
    for link in markdown.links(markdown.read(page)):
        url = urlsplit(link)
        if url.scheme:
            continue
        target = page.parent / unquote(url.path) if url.path else page
        if not target.exists():
            broken.append(f"{link}: no such file")
        elif url.fragment and target.suffix == ".md":
            anchors = markdown.anchors(markdown.read(target))
            if unquote(url.fragment) not in anchors:
                broken.append(f"{link}: no such heading")
    return broken


@pytest.mark.parametrize("page", markdown.all_pages(), ids=markdown.name)
def test_links_and_anchors_resolve(page):
    broken = broken_links(page)
    assert not broken, "\n".join(broken)


def test_missing_files_and_headings_are_found(tmp_path):
    (tmp_path / "b.md").write_text("# The `grid://` files\n## Limits\n## Limits\n```\n# No\n```\n")
    (tmp_path / "a.md").write_text(
        "# Top\n[a](#top) [b](b.md#the-grid-files) [c](b.md#limits-1) [d](https://example.org/x)\n"
        "`f[0](x)` [e](b.md#no) ![f](c.gif) [g](#limits)\n\n[h]: d.md\n"
    )
    assert broken_links(tmp_path / "a.md") == [
        "b.md#no: no such heading",
        "c.gif: no such file",
        "#limits: no such heading",
        "d.md: no such file",
    ]


@pytest.mark.parametrize("page", markdown.all_pages(), ids=markdown.name)
def test_source_files_that_a_page_names_exist(page):
    folders = [ROOT, ROOT / "grid", page.parent]
    packages = {path.name for folder in folders for path in folder.iterdir() if path.is_dir()}
    named = re.findall(r"`((\w+)/[\w/]+\.py)`", markdown.read(page))
    paths = [path for path, package in named if package in packages]
    assert [path for path in paths if not any((top / path).exists() for top in folders)] == []
