"""The manual describes today's product, and only the page about releases names old releases."""

from __future__ import annotations

import re

import pytest

from tests.docs import markdown

pytestmark = pytest.mark.slow


PAGE = markdown.ROOT / "docs/reference/releases.md"
OLD_RELEASE = re.compile(
    r"871222d|19180a6|b095fa27|ca4354ad|\b[Rr]eleases?\s+(?:(?:before|after)\s+)?0\.\d"
)


@pytest.mark.parametrize("page", markdown.manual(), ids=markdown.name)
def test_only_the_page_about_releases_names_old_releases(page):
    named = OLD_RELEASE.findall(markdown.read(page))
    assert bool(named) == (page == PAGE), f"Move what concerns {named} to {markdown.name(PAGE)}."
