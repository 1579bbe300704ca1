"""Runs a seeded sample of the oracle in this process, and checks that the oracle can fail."""

import pytest

from cli import cut_uploads, download_plan, torn_appends
from cli.aside import Aside
from cli.commands.shell.mirror import Mirror
from cli.commands.shell.uploader import Uploader
from cli.comparison import Comparison
from cli.history import History
from tests.e2e.transfers.oracle import one_process
from tests.e2e.transfers.oracle.draws import draw, with_cuts

pytestmark = pytest.mark.slow

SAMPLE = range(1, 201)
CUT_SAMPLE = range(1, 41)
ONCE_WRONG = 442, 443, 1242
ONCE_WRONG_WITH_CUTS = 231, 384, 411, 565, 1034, 1505
HAS = Uploader._has


@pytest.mark.parametrize(
    "seeds",
    [SAMPLE, ONCE_WRONG, pytest.param(range(SAMPLE.stop, 2001), marks=pytest.mark.full)],
    ids=["sample", "once wrong", "others"],
)
def test_no_content_is_lost(seeds):
    for seed in seeds:
        if (outcome := one_process.check(draw(seed))).broken_rule:
            pytest.fail(str(outcome), pytrace=False)


@pytest.mark.parametrize(
    "seeds",
    [
        CUT_SAMPLE,
        ONCE_WRONG_WITH_CUTS,
        pytest.param(range(CUT_SAMPLE.stop, 2001), marks=pytest.mark.full),
    ],
    ids=["sample", "once wrong", "others"],
)
@pytest.mark.timeout(3600)
def test_interruptions_cost_nothing(seeds):
    for seed in seeds:
        if (outcome := one_process.check(with_cuts(draw(seed)))).broken_rule:
            pytest.fail(str(outcome), pytrace=False)


@pytest.mark.parametrize(
    ("owner", "function", "answer", "seed", "rule"),
    [
        (download_plan, "_is_done", False, 63, "a row is missing or doubled"),
        (torn_appends, "arrived_bytes", 0, 63, "a row is missing or doubled"),
        (cut_uploads, "_backups", [], 21, "a live edit made a needless copy"),
        (Uploader, "_announce", False, 217, "an edit at home did not follow"),
    ],
    ids=["no plans", "no torn rows", "backups stay", "no announcements"],
)
def test_fault_after_an_interruption_is_found(monkeypatch, owner, function, answer, seed, rule):
    monkeypatch.setattr(owner, function, lambda *_: answer)
    assert one_process.check(with_cuts(draw(seed))).broken_rule == rule


@pytest.mark.parametrize(
    ("owner", "method", "mutant", "rule"),
    [
        (Aside, "keep_previous", lambda *_: None, "content was lost at home"),
        (History, "is_unchanged", lambda *_: True, "content was lost at home"),
        (Comparison, "rows", lambda self: self._bodies(self._file), "a row is missing or doubled"),
        (History, "shared", lambda *_: None, "--file made a needless copy"),
        (Mirror, "_remove", lambda *_: None, "a removal at home did not follow"),
        (
            Uploader,
            "_has",
            lambda *given: HAS(*given) or given[1].backup_bytes >= 0,
            "content was lost in the shell",
        ),
    ],
    ids=[
        "no copies",
        "no edits seen",
        "no merges",
        "no shared versions",
        "no removals",
        "no backups",
    ],
)
def test_fault_in_the_product_is_found(monkeypatch, owner, method, mutant, rule):
    monkeypatch.setattr(owner, method, mutant)
    assert any(one_process.check(draw(seed)).broken_rule == rule for seed in SAMPLE)
