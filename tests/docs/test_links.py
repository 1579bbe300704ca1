"""The source files that Markdown files name exist. `mkdocs build` checks their links."""

from __future__ import annotations

import re

import pytest

from tests.docs import markdown
from tests.program import ROOT

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("page", markdown.all_pages(), ids=markdown.name)
def test_source_files_that_a_page_names_exist(page):
    folders = [ROOT, ROOT / "grid", page.parent]
    packages = {path.name for folder in folders for path in folder.iterdir() if path.is_dir()}
    named = re.findall(r"`((\w+)/[\w/]+\.py)`", markdown.read(page))
    paths = [path for path, package in named if package in packages]
    assert [path for path in paths if not any((top / path).exists() for top in folders)] == []
