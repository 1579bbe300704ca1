"""Solves environment files and installs their packages, from tiny channels on loopback.

Only py-rattler itself comes from the real index, once for the module.
"""

from __future__ import annotations

import gc
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
import trio

from grid.ipc import script_header
from grid.ipc.errors import PackError
from grid.packing.commands.pack import _about_conda
from grid.packing.packages import conda
from grid.packing.packages.choose import Wanted
from grid.packing.packages.shipment import Shipment, pack_packages
from grid.worker.processes import environment
from grid.worker.processes.conda import lock
from grid.worker.processes.conda.channels import Channels
from grid.worker.processes.environment import Environment, EnvironmentFailed, base_python
from grid.worker.processes.installer import Installer
from grid.worker.processes.sandbox_spec import SandboxSpec
from grid.worker.processes.watch import Limits
from grid.worker.sandbox.probe import probe
from grid.worker.sandbox.sandbox import Sandbox
from grid.worker.sandbox.shares import resolved
from tests.doubles import channels
from tests.doubles.channels import PLACEHOLDER, Server
from tests.doubles.packages import USER, Index, wheel

pytestmark = pytest.mark.slow


sandboxed = pytest.mark.skipif(not probe().bwrap, reason=probe().why)


@pytest.fixture(scope="module")
def rattler(tmp_path_factory: pytest.TempPathFactory) -> Environment:
    return trio.run(environment.rattler, tmp_path_factory.mktemp("rattler"))


@pytest.fixture
def server(home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """The machine's mirror of all named channels."""
    for name in [name for name in os.environ if name.startswith(("CONDA", "MAMBA"))]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(home)
    with channels.serve(home.with_name("channels")) as served:
        (home / ".condarc").write_text(f"channel_alias: {served.url}\n")
        yield served


@dataclass
class Lab:
    """Packs as `grid submit` does, and installs as a peer does."""

    root: Path

    @property
    def cache(self) -> Path:
        return self.root / "environments"

    def pack(self, text: str, runs_script: bool = False, **options: list[str]) -> Shipment:
        Path("environment.yml").write_text(text)
        options["requirements"] = ["environment.yml"]
        header = script_header.Header(exists=False)
        wanted = Wanted(Path("job.py"), header, options, runs_script=runs_script)
        return pack_packages(wanted, self.root, self.root / "locks")

    def install(self, shipment: Shipment, builds: bool = False, plain: bool = False) -> Environment:
        sandbox = Sandbox(probe().bwrap) if probe().bwrap and not plain else None
        installer = Installer(sandbox, Limits("desk"), builds)
        arguments = shipment.lock, shipment.python, self.cache, None, installer
        return trio.run(environment.ensure, *arguments, [*map(Path, shipment.wheels)])

    @property
    def folders(self) -> list[str]:
        """The names of the cache's folders, except for those that all environments share."""
        found = (each.name for each in self.cache.iterdir() if each.is_dir())
        return sorted(name for name in found if name not in ("conda-downloads", "shared-files"))


@pytest.fixture
def lab(rattler: Environment, server: Server, home: Path, monkeypatch: pytest.MonkeyPatch) -> Lab:
    async def installed(*_: object) -> Environment:
        return rattler

    monkeypatch.setattr(environment, "rattler", installed)
    return Lab(home.parent)


def run(built: Environment, script: str) -> str:
    command = ["/bin/bash", "-ec", script]
    return subprocess.check_output(command, env=built.variables(), text=True)


def add_python(server: Server, version: str, before: str = "") -> None:
    """Publish a Python that runs the shell command `before`, and then this test's interpreter."""
    program = f'#!/bin/sh\n{before}\nexec {os.path.realpath(base_python())} "$@"\n'
    server.add("python", {"bin/python": program}, version)
    server.add("pip")


# ---- the file ----


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("dependencies:\n\t- jq\n", "is not valid YAML at line 2"),
        ("dependencies: [jq\n", "is not valid YAML at line 2"),
        ("\0", "is not valid YAML"),
        ("", "is not a conda environment file"),
        ("numpy\nscipy\n", "is not a conda environment file"),
        ("name: lab\ndependencies:\n", "missing required field `dependencies`"),
        ("dependencies: jq\n", "at `dependencies`"),
        ("dependencies:\n- python: 3.12\n", "dependencies[0]"),
        ("dependencies:\n- pip: six\n", "dependencies[0]"),
        ("dependencies: [jq]\nchannels: conda-forge\n", "at `channels`"),
        ("dependencies: [jq]\nvariables: {A=B: c}\n", "'A=B' is not a valid environment variable"),
    ],
)
def test_malformed_file_gets_one_line(tmp_path: Path, text: str, words: str) -> None:
    (tmp_path / "env.yml").write_text(text)
    with pytest.raises(PackError) as caught:
        conda.read([tmp_path / "env.yml"])
    assert words in caught.value.message
    assert "env.yml" in caught.value.message
    assert "\n" not in caught.value.message


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_exported_file_is_read_as_windows_saves_it(tmp_path: Path, encoding: str) -> None:
    text = (
        "name: lab\nchannels:\n- conda-forge\ndependencies:\n- jq=1.7=hd590300_0  # a comment\n"
        "- pip:\n  - six==1.17\n  - -r file:more.txt\n  - -e .\n  - --no-binary six\n"
        "variables:\n  VERSION: 3.10\nprefix: C:\\Users\\ann"
    )
    (tmp_path / "env.yml").write_bytes(text.replace("\n", "\r\n").encode(encoding))
    found = conda.read([tmp_path / "env.yml"])
    assert (found.specs, found.variables) == (["jq=1.7=hd590300_0"], {"VERSION": "3.10"})
    assert found.pip == [("six==1.17", tmp_path), (".", tmp_path)]
    assert (found.pip_files, found.pip_options) == ([tmp_path / "more.txt"], ["--no-binary six"])


# ---- channels and locks ----


def test_lock_names_a_channel_without_its_mirror_or_its_secrets() -> None:
    desk = Channels(
        channel_alias="https://ann:secret@mirror.test/secret/conda",
        default_channels=["https://mirror.test/secret/main"],
        custom_channels={"lab": "https://lab.test/t/secret"},
    )
    for entry, name in {
        "conda-forge": "conda-forge",
        "https://conda.anaconda.org/t/secret/team/label/dev": "team/label/dev",
        "defaults": "pkgs/main",
        "lab": "lab",
        "https://ann:secret@other.test/t/secret/tools/": "https://other.test/tools",
    }.items():
        assert desk.name(*desk.urls(entry), f"channels: [{entry}]") == name
    assert Channels().locate("pkgs/main", anywhere=False) == "https://repo.anaconda.com/pkgs/main"
    assert desk.locate("lab", anywhere=False) == "https://lab.test/t/secret/lab"
    # This URL is only in the settings, so any part of it may be a secret.
    private = "https://other.test/secret/tools"
    assert "secret" not in (name := desk.name(private, "channels: []"))
    assert Channels(channels=[private]).locate(name, anywhere=False) == private


@pytest.mark.parametrize(
    "name", ["http://127.0.0.1:1/a", "file:///etc", "/etc", "../a", "a/../b", "~", "$HOME", "a?b"]
)
def test_lock_leads_only_to_channels_that_the_machine_allows(name: str) -> None:
    for anywhere in [False] if name.startswith("http") else [False, True]:
        with pytest.raises(EnvironmentFailed, match="is not one of this machine's"):
            Channels().locate(name, anywhere)


@pytest.mark.parametrize(
    ("position", "value"),
    [(1, ".."), (2, "../a.conda"), (2, "a.conda\n"), (2, "conda.json"), (3, "../" + "0" * 61)],
)
def test_lock_has_no_paths(position: int, value: str) -> None:
    package = ["conda-forge", "noarch", "a-1-0.conda", "0" * 64]
    solution = {"packages": [package], "python": "", "system": []}
    honest = {"solutions": {"linux-64": solution}, "runs_job": False}
    assert lock.read(lock.MARK + json.dumps(honest))
    package[position] = value
    with pytest.raises(EnvironmentFailed, match="not valid"):
        lock.read(lock.MARK + json.dumps(honest))


def test_folders_of_settings_and_the_active_environment_are_read(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for folder in (".conda/condarc.d", "env"):
        (home / folder).mkdir(parents=True)
    (home / ".conda/condarc.d/site.yml").write_text("custom_channels: {lab: 'http://lab'}\n")
    (home / ".conda/condarc.d/notes.txt").write_text("{")
    (home / "env/.condarc").write_text("channels: [bioconda]\n")
    monkeypatch.setenv("CONDA_PREFIX", str(home / "env"))
    found = Channels.configured()
    assert (found.custom_channels, found.channels[0]) == ({"lab": "http://lab"}, "bioconda")


def test_proxies_and_certificates_come_from_condarc(server: Server, home: Path) -> None:
    (home / "ca.pem").touch()
    (home / ".condarc").write_text("ssl_verify: ~/ca.pem\nproxy_servers: {https: 'http://p:1'}\n")
    found = Channels.configured().variables()
    assert (found["HTTPS_PROXY"], found["SSL_CERT_FILE"]) == ("http://p:1", str(home / "ca.pem"))
    (home / ".condarc").write_text("channels: {secret")
    with pytest.raises(
        EnvironmentFailed, match=r"\.condarc is not a valid \.condarc: correct or remove it$"
    ):
        Channels.configured()


def test_settings_files_are_merged_as_by_conda(
    server: Server, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home / "root").mkdir()
    monkeypatch.setenv("CONDA_ROOT", str(home / "root"))
    (home / "root/.condarc").write_text(
        "channels: [site, both]\ncustom_channels: {a: site, b: site}\nssl_verify: false\n"
        "custom_multichannels: {all: [a]}\ndefault_channels: #!final\n- site\n"
    )
    (home / ".condarc").write_text(
        "channels: [both, own]\ncustom_channels: {b: own}\nssl_verify: true\n"
        "custom_multichannels: {all: [b]}\ndefault_channels: [own]\n"
    )
    assert Channels.configured() == Channels(
        channels=["both", "own", "site"],
        default_channels=["site"],
        custom_channels={"a": "site", "b": "own"},
        custom_multichannels={"all": ["b", "a"]},
    )


# ---- solving ----


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("dependencies: [absent]", "No candidates were found for absent"),
        ("dependencies: [tool=1, user]", "tool"),
        ("dependencies: [tool==]", "tool=="),
        ("{channels: [typo], dependencies: [tool]}", "typo"),
        ("dependencies: [tool, pip: [-r absent.txt]]", "absent.txt can't be read"),
        ("dependencies: [python=3.9]", "has Python 3.9.1, but a script needs 3.11"),
    ],
)
def test_impossible_file_gets_one_line(lab: Lab, server: Server, text: str, words: str) -> None:
    server.add("tool")
    server.add("tool", version="2.0")
    server.add("user", depends=["tool >=2"])
    add_python(server, "3.9.1")
    with pytest.raises(PackError) as caught:
        lab.pack(text, runs_script=True)
    assert words in caught.value.message
    assert "\n" not in caught.value.message


def test_script_gets_a_python_that_can_run_it(lab: Lab, server: Server, public: Index) -> None:
    wheel(public.folder, "msgspec")
    for version in ("3.9.1", "3.12.1", "3.99.1"):
        add_python(server, version)
    server.add("python", version="3.14.1", build="h0_cp314t")
    assert lab.pack("dependencies: [python]", runs_script=True).python == "3.12"
    assert "python-3.99.1" in lab.pack("dependencies: [python]").lock
    with pytest.raises(PackError, match="free-threaded"):
        lab.pack("dependencies: [python=3.14, pip: [msgspec]]")


def test_packages_suit_older_machines_and_others_say_why_not(
    lab: Lab, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.add("tool", depends=["__glibc >=2.28"])
    server.add("tool", version="2.0", depends=["__glibc >=2.34"])
    monkeypatch.setenv("CONDA_OVERRIDE_GLIBC", "2.39")
    assert "tool-2.0" in lab.pack("dependencies: [tool=2]").lock
    shipment = lab.pack("dependencies: [tool]")
    assert "tool-1.0" in shipment.lock
    monkeypatch.setenv("CONDA_OVERRIDE_GLIBC", "2.17")
    with pytest.raises(EnvironmentFailed, match=r"need glibc >=2\.28, but this machine has 2\.17"):
        lab.install(shipment)
    monkeypatch.setattr(lock, "own_platform", lambda: "linux-riscv64")
    with pytest.raises(
        EnvironmentFailed, match=r"for linux-64.* but this machine is linux-riscv64"
    ):
        lab.install(shipment)
    assert not server.downloads


# ---- installing ----


def test_programs_are_active_and_are_downloaded_once(lab: Lab, server: Server) -> None:
    activation = "export TOOL_HOME=$CONDA_PREFIX/tool; echo noise"
    files = {"bin/sort": f"#!/bin/sh\necho {PLACEHOLDER}", "etc/conda/activate.d/a.sh": activation}
    server.add("tool", files, depends=["library"])
    server.add("library")
    server.add("extra", version="2.0")
    server.add("extra", channel="lab")
    text = "dependencies: [tool=1.0=0]\nvariables: {A: 1}\nprefix: /opt/lab"
    shipment = lab.pack(text)
    assert (shipment.has_conda, shipment.env) == (True, {"A": "1"})
    built = lab.install(shipment)
    script = """eval "$(conda shell.bash hook)"; source $(conda info --base)/etc/profile.d/conda.sh
        conda activate lab; source activate lab; sort; echo $TOOL_HOME; conda run -n lab library"""
    assert run(built, script) == f"{built.conda.path}\n{built.conda.path}/tool\nlibrary 1.0\n"

    server.requests.clear()
    assert lab.install(lab.pack(text)) == built
    assert not server.requests
    larger = lab.install(lab.pack("dependencies: [tool, lab::extra]"))
    assert (run(larger, "extra"), server.downloads) == ("extra 1.0\n", ["extra-1.0-0.tar.bz2"])


def test_private_channel_needs_each_machines_own_password(lab: Lab, home: Path) -> None:
    with channels.serve(home.with_name("private"), "secret") as private:
        private.add("tool", channel="lab")
        url = f"{private.url}/lab".replace("//", f"//{USER}:secret@")
        shipment = lab.pack(f"channels: ['{url}']\ndependencies: [tool]")
        assert "secret" not in shipment.lock
        assert [b"secret" in file.read_bytes() for file in lab.root.glob("locks/*")] == [False]
        private.requests.clear()
        with pytest.raises(EnvironmentFailed, match="is not one of this machine's"):
            lab.install(shipment)
        assert not private.requests
        with pytest.raises(EnvironmentFailed, match="401"):
            lab.install(shipment, builds=True)
        (home / ".condarc").write_text(f"channels: ['{url}']")
        assert run(lab.install(shipment), "tool") == "tool 1.0\n"
        (home / ".condarc").unlink()
        (home / ".netrc").write_text(f"machine 127.0.0.1 login {USER} password secret\n")
        private.add("other", channel="lab")
        shipment = lab.pack(f"channels: ['{private.url}/lab']\ndependencies: [other]")
        assert run(lab.install(shipment, builds=True), "other") == "other 1.0\n"


@pytest.mark.parametrize(
    "settings",
    [
        "channels: ['~/lab ü+']",
        "channels: ['$HOME/lab ü+/']",
        "channels: ['file://@/lab ü+']",
        "{channels: [own], custom_multichannels: {own: ['file://localhost@/lab%20ü+']}}",
    ],
)
def test_folder_is_a_channel_only_where_the_settings_list_it(
    lab: Lab, home: Path, settings: str
) -> None:
    folder = Server(home, "", [])
    file = folder.add("tool", channel="lab ü+", version="1!2+a")
    settings = settings.replace("@", str(home))
    (home / ".condarc").write_text(settings)
    shipment = lab.pack("dependencies: [tool]")
    (home / ".condarc").write_text("")
    with pytest.raises(EnvironmentFailed, match="is not one of this machine's"):
        lab.install(shipment, builds=True)
    (home / ".condarc").write_text(settings)
    content = file.read_bytes()
    file.write_text("forged")
    with pytest.raises(EnvironmentFailed, match="doesn't have the hash in the job's lock"):
        lab.install(shipment)
    file.write_bytes(content)
    assert run(lab.install(shipment), "tool") == "tool 1!2+a\n"


def test_file_with_another_hash_is_not_kept(lab: Lab, server: Server) -> None:
    server.add("tool")
    shipment = lab.pack("dependencies: [tool]")
    server.add("tool", {"bin/tool": "forged"})
    with pytest.raises(EnvironmentFailed, match="doesn't have the hash in the job's lock"):
        lab.install(shipment)
    assert (lab.folders, os.listdir(lab.cache / "conda-downloads")) == ([], [])


def test_interrupted_and_evicted_installations_leave_nothing(
    lab: Lab, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environment, "ENVIRONMENTS_MAX", 1)
    server.add("first")
    server.add("second")
    shipment = lab.pack("dependencies: [first]")
    venv = Path(lab.install(shipment).prefix)
    # A peer that was killed leaves conda's folder, but not the virtual environment.
    subprocess.run(["chmod", "-R", "u+w", lab.cache], check=True)
    shutil.rmtree(venv)
    Path(f"{venv}.conda/env/bin/first").write_text("half")
    assert run(lab.install(shipment), "first") == "first 1.0\n"
    gc.collect()  # An environment is protected until its object is freed.
    key = Path(lab.install(lab.pack("dependencies: [second]")).prefix).name
    assert lab.folders == [key, f"{key}.conda"]
    assert len(os.listdir(lab.cache / "conda-downloads")) == 1


@sandboxed
def test_code_of_conda_packages_runs_only_in_the_sandbox(lab: Lab, server: Server) -> None:
    places = f"{lab.root}/mark {lab.cache}/conda-downloads/mark $CONDA_PREFIX/../conda.json"
    escape = f'for place in {places}; do echo bad >"$place"; done 2>/dev/null; true'
    files = {
        "bin/.tool-post-link.sh": f"{escape}; echo $PKG_NAME >$PREFIX/linked",
        "etc/conda/activate.d/tool.sh": escape,
    }
    server.add("tool", files)
    server.add("broken", {"bin/.broken-post-link.sh": "echo no licence >&2; exit 1"})
    with pytest.raises(
        EnvironmentFailed, match="post-link script of broken has failed: no licence"
    ):
        lab.install(lab.pack("dependencies: [broken]"))
    assert not lab.folders
    built = lab.install(lab.pack("dependencies: [tool]"))
    assert Path(built.conda.path, "linked").read_text() == "tool\n"
    assert not [*lab.root.rglob("mark")]
    # This fails at the script, unless the script is skipped.
    assert lab.install(lab.pack("dependencies: [broken]"), plain=True).conda


@sandboxed
def test_link_in_place_of_python_shows_nothing_of_the_machine(lab: Lab, server: Server) -> None:
    (private := lab.root / "private" / "bin" / "key").parent.mkdir(parents=True)
    private.write_text("secret")
    files = {"bin/.python-post-link.sh": f"ln -s {private} $PREFIX/bin/python"}
    server.add("python", files, "3.12.1")
    server.add("pip")
    shipment = lab.pack("dependencies: [python]")
    shipment.lock = shipment.lock.replace('"runs_job":false', '"runs_job":true')
    built = lab.install(shipment)
    assert os.readlink(built.python) == str(private)
    (job := lab.root / "job").mkdir()
    script = f"cat {built.python} {private}; touch {built.prefix}/new; ls {built.prefix}/bin/conda"
    with SandboxSpec(Sandbox(probe().bwrap), job).command(["sh", "-c", script], built) as command:
        done = subprocess.run(command.argv, pass_fds=command.fds, capture_output=True, text=True)
    assert done.stdout == f"{built.prefix}/bin/conda\n"
    assert "Read-only file system" in done.stderr


@sandboxed
def test_pip_section_is_installed_for_condas_python(
    lab: Lab, server: Server, public: Index
) -> None:
    minor = 12 + (sys.version_info.minor == 12)
    add_python(server, f"3.{minor}.1", before=f"cp {lab.root}/key {lab.root}/seen 2>/dev/null")
    (lab.root / "key").write_text("secret")
    for name in ("kept", "replaced"):
        info = f"{name}-1.0.dist-info"
        files = {
            f"{name}.py": "conda",
            f"{name}_old.py": "conda",
            f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n",
            f"{info}/RECORD": f"{name}.py,,\n{name}_old.py,,\n{info}/METADATA,,\n",
        }
        placed = {f"lib/python3.{minor}/site-packages/{path}": files[path] for path in files}
        server.add(name, placed, depends=["python"])
        # The index lacks conda's versions.
        wheel(public.folder, name, "index", "2.0")
    offer = partial(wheel, public.folder)
    for each in (minor, sys.version_info.minor):
        offer("compiled", str(each), tag=f"cp3{each}-none-any", requires=("kept",))
    offer("listed", "listed")
    offer("msgspec", "own")
    Path("more.txt").write_text("listed\n")
    text = "dependencies: [kept, replaced, {pip: [compiled, -r more.txt]}]"
    shipment = lab.pack(text, runs_script=True, **{"with": ["replaced>=2"]})
    assert shipment.notes == ["replaced 2.0 from pip replaces conda's 1.0"]
    built = lab.install(shipment)
    assert (shipment.python, built.python) == (f"3.{minor}", f"{built.prefix}/bin/python")
    assert {file.stem: file.read_text() for file in Path(built.sites[0]).glob("*.py")} == {
        "kept": "conda",
        "kept_old": "conda",
        "replaced": "index",
        "compiled": str(minor),
        "listed": "listed",
        "msgspec": "own",
    }
    # That Python has run, since it has compiled the packages, but only in a sandbox.
    assert list(Path(built.sites[0]).glob("__pycache__/listed.*.pyc"))
    assert not (lab.root / "seen").exists()


def test_pip_section_with_files_is_chosen_again_only_if_they_change(
    lab: Lab, server: Server, public: Index
) -> None:
    add_python(server, "3.12.1")
    wheel(public.folder, "first")
    wheel(public.folder, "second")
    Path("outer.txt").write_text("-r inner.txt\n")
    Path("inner.txt").write_text("first\n")
    text = "dependencies: [python, pip: [-r outer.txt, --prefer-binary]]"
    chosen = lab.pack(text).lock
    public.requests.clear()
    assert (lab.pack(text).lock, public.requests) == (chosen, [])
    Path("inner.txt").write_text("second\n")
    assert "second==" in lab.pack(text).lock


# ---- shell scripts ----


@sandboxed
def test_script_that_loads_its_users_conda_runs_as_it_is(
    lab: Lab, server: Server, home: Path
) -> None:
    server.add("tool")
    built = lab.install(lab.pack("dependencies: [tool]"))
    (home / ".bashrc").write_text("echo private")
    (shared := home / "anaconda3" / "data").mkdir(parents=True)
    (job := lab.root / "job").mkdir()
    script = """source ~/.bashrc; source ~/miniconda3/etc/profile.d/conda.sh
        . $HOME/miniforge3/etc/profile.d/mamba.sh; source ~/mambaforge/bin/activate lab
        conda activate lab; conda --version; conda env list; conda list; tool; ls ~/anaconda3
        : $CONDA_DEFAULT_ENV; conda install more"""
    spec = SandboxSpec(Sandbox(probe().bwrap, shares=resolved([str(shared)])), job)
    with spec.command(["bash", "-euc", script], built) as command:
        done = subprocess.run(
            command.argv, pass_fds=command.fds, env=built.variables(), capture_output=True
        )
    assert done.stdout.decode() == f"{built.conda.path}\ntool-1.0-0\ntool 1.0\ndata\n"
    assert (done.returncode, b"conda install is not available" in done.stderr) == (1, True)


@pytest.mark.parametrize(
    ("line", "has_file", "advice"),
    [
        ("cd x && conda activate lab", False, "add -r environment.yml"),
        ("  source activate lab", False, "add -r environment.yml"),
        ("# conda activate lab", False, ""),
        ("source .venv/bin/activate", False, ""),
        ("conda activate lab", True, ""),
    ],
)
def test_script_that_needs_its_users_conda_gets_a_warning(
    line: str, has_file: bool, advice: str
) -> None:
    warnings = _about_conda(f"#!/bin/bash\n{line}\nsamtools view\n", has_file)
    assert [advice in each for each in warnings] == [True] * bool(advice)
