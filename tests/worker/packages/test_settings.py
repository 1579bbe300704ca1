"""Tests which settings of uv and pip apply when a machine installs a job's packages."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import trio

from grid.worker.processes import indexes, tools, uv_command
from grid.worker.processes.indexes import PYPI, Indexes
from grid.worker.processes.tools import EnvironmentFailed
from tests.doubles.packages import USER, Index, pin, sdist, serve, wheel
from tests.worker.packages.conftest import Machine

pytestmark = pytest.mark.slow
UV_TOML = ".config/uv/uv.toml"
PASSWORD = "s3cret"
in_sandbox = pytest.mark.parametrize("machine", ["sandbox"], indirect=True)
plain = pytest.mark.parametrize("machine", ["plain"], indirect=True)


def default_index(url: str) -> str:
    return f'[[index]]\nname = "company"\nurl = "{url}"\ndefault = true\n'


async def test_settings_for_other_uses_of_uv_do_not_change_an_installation(
    machine: Machine, public: Index, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home / UV_TOML).write_text(
        'compile-bytecode = true\nlink-mode = "symlink"\nexclude-newer = "2001-01-01"\n'
        'no-binary = true\nexclude-dependencies = ["acme"]\noverride-dependencies = ["acme>2"]\n'
        f'[pip]\ntarget = "{home}/target"\nall-extras = true\nonly-binary = [":all:"]\n'
    )
    (home / "constraints.txt").write_text("acme>2\nown>2")
    switches = "COMPILE_BYTECODE NO_CACHE SYSTEM_PYTHON MANAGED_PYTHON NO_BUILD NO_VERIFY_HASHES"
    variables = dict.fromkeys([*switches.split(), "VENV_SEED", "FROZEN"], "1")
    variables |= {"PYTHON": "3.9", "LINK_MODE": "symlink", "CONSTRAINT": f"{home}/constraints.txt"}
    for name, value in variables.items():
        monkeypatch.setenv(f"UV_{name}", value)
    own = wheel(home, "own", "2")
    lock = pin(wheel(public.folder, "acme", "1")) + pin(own)
    assert await machine.install(lock, [own]) == {"acme": "1", "own": "2"}
    assert "UV_CONSTRAINT" in tools.uv_variables()
    assert "UV_FROZEN" not in tools.uv_variables()


@plain
async def test_files_of_the_user_and_the_system_are_combined(machine: Machine, home: Path) -> None:
    with serve(home / "index") as index:
        (home / UV_TOML).write_text('find-links = ["wheels"]\n' + default_index(index.url))
        (home / "system/uv/uv.toml").write_text(
            'find-links = ["../wheels"]\n' + default_index(f"{index.url}/overridden")
        )
        folders = {"a": index.folder, "b": home / ".config/uv/wheels", "c": home / "system/wheels"}
        lock = "".join(pin(wheel(folder, name)) for name, folder in folders.items())
        assert set(await machine.install(lock)) == set(folders)


@in_sandbox
@pytest.mark.parametrize("place", ["login", "netrc", "variables", "pip"])
async def test_index_with_a_password(
    machine: Machine, home: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    with serve(home / "index", PASSWORD) as index:
        if place != "pip":
            (home / UV_TOML).write_text(default_index(index.url))
        if place == "login":
            login = ["auth", "login", index.url, "--username", USER, "--password", PASSWORD]
            await trio.run_process([tools.uv_program(), *login], cwd=home)
        elif place == "netrc":
            (home / ".netrc").write_text(f"machine 127.0.0.1 login {USER} password {PASSWORD}")
        elif place == "variables":
            monkeypatch.setenv("UV_INDEX_COMPANY_USERNAME", USER)
            monkeypatch.setenv("UV_INDEX_COMPANY_PASSWORD", PASSWORD)
        else:
            monkeypatch.setenv("PIP_INDEX_URL", index.url.replace("//", f"//{USER}:{PASSWORD}@"))
        assert await machine.install(pin(wheel(index.folder, "acme", "1"))) == {"acme": "1"}
    assert not list(machine.cache.glob("*.tmp"))


@in_sandbox
async def test_package_without_a_wheel_is_built_from_the_index_in_uv_toml(
    machine: Machine, home: Path
) -> None:
    with serve(home / "index") as index:
        (home / UV_TOML).write_text(default_index(index.url))
        report = f"import urllib.request as r; r.urlopen('{index.url}/acme/?was-built')"
        assert await machine.install(pin(sdist(index.folder, "acme", "1", on_build=report)))
        assert "/simple/acme/?was-built" in index.requests


@plain
@pytest.mark.parametrize(
    "url", ["http://ann:{0}@{1}/simple", "http://{0}@{1}/{0}/simple?key={0}", "http://a:x/{0}@{1}"]
)
async def test_errors_contain_no_credentials(machine: Machine, home: Path, url: str) -> None:
    with serve(home / "index", "another") as index:
        (home / UV_TOML).write_text(default_index(url.format(PASSWORD, index.url.split("/")[2])))
        with pytest.raises(EnvironmentFailed) as caught:
            await machine.install(pin(wheel(index.folder, "acme")))
    assert PASSWORD not in str(caught.value)


def configured(**variables: str) -> Indexes:
    return indexes.configured(tools.uv_program(), tools.uv_variables() | variables)


def test_pips_index_counts_only_if_uv_has_none(home: Path) -> None:
    own, other = "http://127.0.0.1:1/own", "http://127.0.0.1:1/other"
    assert configured() == Indexes(PYPI)
    (home / "pip.conf").write_text(
        f"[global]\nindex-url = {other}\ntrusted_host = a b\ncert = /ca.pem\n"
        f"[install]\nindex-url = {own}\nextra-index-url =\n  {other}\n"
    )
    pip = {"PIP_CONFIG_FILE": str(home / "pip.conf"), "SSL_CERT_FILE": ""}
    variables = {"UV_DEFAULT_INDEX": own, "UV_INSECURE_HOST": "a b", "SSL_CERT_FILE": "/ca.pem"}
    assert configured(**pip) == Indexes(own, (), variables, (other,))
    assert configured(**pip, PIP_INDEX_URL=other).default == other
    assert configured(**pip, UV_DEFAULT_INDEX=other) == Indexes(other)
    assert configured(**pip, UV_INDEX=other) == Indexes(PYPI, (other,))
    assert configured(**pip, UV_FIND_LINKS=other) == Indexes(PYPI, (other,), links=(other,))
    (home / UV_TOML).write_text("no-index = true")
    assert configured(**pip) == Indexes("")


@plain
async def test_pip_without_an_index_installs_from_its_folder(
    machine: Machine, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home / "pip.conf").write_text(f"[global]\nno-index = yes\nfind-links = {home}/wheels\n")
    monkeypatch.setenv("PIP_CONFIG_FILE", os.fspath(home / "pip.conf"))
    assert await machine.install(pin(wheel(home / "wheels", "acme", "1"))) == {"acme": "1"}


def test_fingerprint_depends_on_the_index_and_its_credentials() -> None:
    password = {"UV_INDEX_COMPANY_PASSWORD": PASSWORD}
    assert Indexes().fingerprint({}) == Indexes().fingerprint({"TERM": "xterm"})
    assert Indexes().fingerprint({}) != Indexes().fingerprint(password)
    assert Indexes().fingerprint({}) != Indexes("http://127.0.0.1:1").fingerprint({})


def test_uv_gets_the_choice_of_certificate_authorities(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("UV_TLS_CA_STORE", "system")
    assert uv_command.install_variables()["UV_TLS_CA_STORE"] == "system"
