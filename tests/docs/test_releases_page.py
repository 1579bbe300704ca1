"""The manual describes today's product, and only the page about releases names old releases."""

from __future__ import annotations

import re

import pytest

from tests.docs import markdown
from tests.upgrade.releases import COMMITS

pytestmark = pytest.mark.slow


PAGE = markdown.ROOT / "docs/reference/releases.md"
OLD_RELEASE = re.compile(
    "|".join([*COMMITS.values(), r"\b[Rr]eleases?\s+(?:(?:before|after)\s+)?0\.\d"])
)


@pytest.mark.parametrize("page", markdown.manual(), ids=markdown.name)
def test_only_the_page_about_releases_names_old_releases(page):
    named = OLD_RELEASE.findall(markdown.read(page))
    assert bool(named) == (page == PAGE), f"Move what concerns {named} to {markdown.name(PAGE)}."
