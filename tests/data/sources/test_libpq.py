"""Tests that PostgreSQL's variables and service file choose the same table with and without a
grid.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from grid.data.sql.sources import libpq, places
from tests.data.sources.conftest import PASSWORD, Server
from tests.e2e.grids import Grid, runs
from tests.examples.harness import INSTALL_S, share_environments

pytestmark = pytest.mark.slow


SCRIPT = """
import grid
print(grid.sql("SELECT * FROM t", t="postgresql:////who?secret=who").to_arrow().to_pylist())
"""


@pytest.fixture(autouse=True)
def without_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)


def test_url_outranks_service_file_outranks_variables(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("services").write_text(
        "[other]\nport=1\n[shop]\n# user=x\nport=2\ndbname=b\npassword=sesame\n[last]\nuser=x\n"
    )
    for name, value in {
        "PGSERVICEFILE": "services",
        "PGSERVICE": "other",
        "PGHOST": "elsewhere",
        "PGPORT": "3",
        "PGUSER": "ada",
        "PGSSLROOTCERT": "root.crt",
        "PGOPTIONS": "-c search_path=prod",
        "PGDATESTYLE": "SQL, DMY",
        "PGPASSWORD": "sesame too",
    }.items():
        monkeypatch.setenv(name, value)
    place = places.parse("postgresql://db/a/t?service=shop")
    assert libpq.completed(place).options == {
        "port": "2",
        "user": "ada",
        "sslrootcert": str(here / "root.crt"),
        "options": r"-c search_path=prod -c DateStyle=SQL,\ DMY",
    }
    assert libpq.password(place) == "sesame"
    monkeypatch.setenv("PGSERVICE", "shop")
    (sent,) = libpq.for_submission().values()
    assert '"PGDATABASE": "b"' in sent
    assert "sesame" not in sent
    # A job inherits short variables such as PGPORT, and lacks the service file.
    monkeypatch.setenv(libpq.SUBMITTED, sent)
    monkeypatch.delenv("PGSERVICEFILE")
    options = libpq.completed(places.parse("postgresql://db/a/t")).options
    assert (options["port"], "service" in options) == ("2", False)


def test_variables_reach_commands_jobs_and_sessions(postgres: Server, tmp_path: Path) -> None:
    postgres.run("""CREATE VIEW who AS SELECT 'public' AS s; CREATE SCHEMA prod;
        CREATE VIEW prod.who AS SELECT current_setting('TimeZone') AS s""")
    (tmp_path / "services").write_text(
        f"[shop]\nhost=127.0.0.1\nport={postgres.port}\nuser=ada\npassword={PASSWORD}\n"
    )
    variables = {
        "PGSERVICEFILE": str(tmp_path / "services"),
        "PGSERVICE": "shop",
        "PGDATABASE": "postgres",
        "PGOPTIONS": "-c search_path=prod",
        "PGTZ": "Asia/Tokyo",
    }
    query, wanted = "SELECT * FROM 'postgresql:////who'", "[{'s': 'Asia/Tokyo'}]\n"
    with Grid(tmp_path) as grid:
        peer = grid.home().start("--allow-network")
        share_environments(peer)
        runs(peer("sql", query, within_s=INSTALL_S, **variables), "s\nAsia/Tokyo\n")
        runs(peer("secret", "who", stdin=PASSWORD + "\n"), "")
        script = peer.script(SCRIPT)
        runs(peer("submit", "--network", script, within_s=INSTALL_S, **variables), wanted)
        session = peer.script("import grid\ngrid.connect(network=True)" + SCRIPT)
        runs(peer._command([sys.executable, session], **variables).finish(INSTALL_S), wanted)
