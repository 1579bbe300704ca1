"""Tests indexes, sources and constraints, and the packages that travel with a job."""

import subprocess
from pathlib import Path

import platformdirs
import pytest

from grid.ipc.errors import PackError
from grid.packing import notebook
from grid.packing.packages import wheels
from grid.packing.packages.resolver import Request, Resolver
from tests.doubles.packages import USER, pin, project, sdist, serve, wheel

pytestmark = pytest.mark.slow


ACME = 'dependencies = ["acme"]\n'
READABLE = "acme is sent with the job, so all members of the grid can read it"


def index_table(url, more=""):
    return f'[[tool.uv.index]]\nname = "co"\nurl = "{url}"\n{more}\n'


def pinned_to(url):
    return index_table(url, "explicit = true") + '[tool.uv.sources]\nacme = { index = "co" }\n'


def write_project(folder, source):
    folder.mkdir(exist_ok=True)
    for name, text in project(wheel(folder.parent / "built", "acme", source)).items():
        (folder / name).write_text(text)
    return folder


def test_public_packages_are_locked_and_the_choice_is_remembered(desk):
    header = 'dependencies = ["acme<2", "peergrid"]'
    for is_first in (True, False):
        desk.public.requests.clear()
        found = desk.packages("import acme, tool", header, with_=["Tool"])
        assert found == {"acme": "public 1.0", "tool": "public 2.0"}
        assert bool(desk.public.requests) == is_first
    assert (desk.last.wheels, desk.last.notes) == ([], [])


def test_header_pins_a_package_to_a_company_index(desk, company):
    assert desk.packages("import acme", ACME + pinned_to(company.url)) == {"acme": "company"}
    assert desk.last.notes == [READABLE]
    assert "127.0.0.1" not in repr(desk.last)
    assert not desk.public.requests


@pytest.mark.parametrize(
    "setting", ['constraint-dependencies = ["acme<2"]', 'override-dependencies = ["acme==1.0"]']
)
def test_header_limits_versions(desk, setting):
    assert desk.packages("import acme", f"{ACME}[tool.uv]\n{setting}") == {"acme": "public 1.0"}


def test_script_with_a_header_gets_its_projects_indexes_but_not_its_packages(desk, company):
    desk.project("tool==1.0", more=index_table(company.url))
    assert desk.packages("import acme", ACME) == {"acme": "company"}
    assert "imports tool, which" in str(desk.refused("import acme, tool", ACME))


def test_lock_beside_a_script_is_obeyed(desk):
    desk.packages("import acme", ACME)
    desk.uv("lock", "--script", "job.py", "--upgrade-package", "acme==1.0")
    assert desk.packages("import acme", ACME) == {"acme": "public 1.0"}


@pytest.mark.parametrize("place", ["url", "variables"])
def test_passwords_stay_on_this_machine(desk, tmp_path, monkeypatch, place):
    with serve(tmp_path / "locked", password="opensesame") as index:
        wheel(index.folder, "acme", "locked")
        url = index.url.replace("://", f"://{USER}:opensesame@") if place == "url" else index.url
        if place == "variables":
            monkeypatch.setenv("UV_INDEX_CO_USERNAME", USER)
            monkeypatch.setenv("UV_INDEX_CO_PASSWORD", "opensesame")
        desk.project("acme", more=pinned_to(url))
        assert desk.packages("import acme") == {"acme": "locked"}
        assert "opensesame" not in repr(desk.last)
        assert "opensesame" not in str(desk.refused("", with_=[f"gone @ {url}/gone-1.tar.gz"]))


def test_misspelt_settings_never_lead_to_the_public_index(desk, company):
    header = f'{ACME}[[tool.uv.index]]\nuri = "{company.url}"'
    assert "url" in str(desk.refused("import acme", header))


def test_changed_machine_settings_are_noticed(desk, company, home, monkeypatch):
    monkeypatch.delenv("UV_DEFAULT_INDEX")
    settings = home / ".config/uv/uv.toml"
    settings.write_text(f'[pip]\nemit-index-url = true\nindex-url = "{desk.public.url}"')
    assert desk.packages("import acme", ACME) == {"acme": "public 2.0"}
    assert "index-url" not in desk.last.lock
    settings.write_text(f'[[index]]\nurl = "{company.url}"\n' + settings.read_text())
    assert desk.packages("import acme", ACME) == {"acme": "company"}


def test_default_index_that_the_peer_lacks_is_not_public(desk):
    desk.packages("import acme", ACME, peers_index=lambda: Resolver().fingerprint)
    assert desk.travelling == []
    desk.packages("import acme", ACME, peers_index=lambda: "another")
    assert desk.travelling == ["acme"]


@pytest.fixture
def pip(desk, monkeypatch):
    monkeypatch.delenv("UV_DEFAULT_INDEX")
    monkeypatch.setenv("PIP_INDEX_URL", desk.public.url)


def test_pips_extra_index_wins_over_a_higher_public_version(desk, company, pip, monkeypatch):
    monkeypatch.setenv("PIP_EXTRA_INDEX_URL", company.url)
    found = desk.packages("import acme", ACME, with_=["tool"])
    assert found == {"acme": "company", "tool": "public 2.0"}
    assert desk.travelling == ["acme"]
    assert "acme>1" in str(desk.refused("import acme", with_=["acme>1"]))


def test_pips_extra_index_that_only_mirrors_is_passed_over(desk, company, pip, monkeypatch):
    monkeypatch.setenv("PIP_EXTRA_INDEX_URL", company.url)
    wheel(company.folder, "tool", "public 1.0")
    assert desk.packages("import tool", with_=["tool"]) == {"tool": "public 2.0"}
    assert desk.travelling == []
    assert desk.packages("import tool", with_=["tool>1"]) == {"tool": "public 2.0"}


def test_jobs_default_index_wins_over_pips(desk, company, pip):
    header = ACME + index_table(company.url, "default = true")
    assert desk.packages("import acme", header) == {"acme": "company"}


def test_index_in_a_requirements_file_wins_over_the_machines(desk, company):
    desk.write("needs/base.txt", f"--index-url {company.url}\nacme\n")
    desk.write("needs/all.txt", "-r base.txt\n")
    assert desk.packages("import acme", requirements=["needs/all.txt"]) == {"acme": "company"}
    assert "imports tool" in str(desk.refused("import tool", requirements=["needs/all.txt"]))
    assert "none.txt can't be read" in str(desk.refused("", requirements=["none.txt"]))


def test_unchanged_requirements_file_needs_no_request(desk):
    desk.write("all.txt", "-r base.txt\n")
    for text, source in ("acme", "public 2.0"), ("acme<2", "public 1.0"):
        desk.write("base.txt", text)
        for is_first in (True, False):
            desk.public.requests.clear()
            assert desk.packages("import acme", requirements=["all.txt"]) == {"acme": source}
            assert bool(desk.public.requests) == is_first


@pytest.mark.parametrize("line", ["-i {0.url}", "--extra-index-url {0.url}", "-f {0.folder}"])
def test_requirements_file_gets_a_new_private_version_at_once(desk, company, line):
    desk.write("all.txt", f"{line.format(company)}\nacme\n")
    desk.packages("import acme", requirements=["all.txt"])
    wheel(company.folder, "acme", "newer", "3.0")
    assert desk.packages("import acme", requirements=["all.txt"]) == {"acme": "newer"}


def test_requirements_file_that_includes_a_url_is_resolved_again(desk, company):
    desk.write("all.txt", f"-r {company.url.partition('/simple')[0]}/files/base.txt\n")
    for version in ("1.0", "2.0"):
        (company.folder / "base.txt").write_text(f"acme=={version}")
        found = desk.packages("import acme", requirements=["all.txt"])
        assert found == {"acme": f"public {version}"}


@pytest.mark.parametrize("form", ["./{name}", "{name}", "acme @ file://{folder}/{name}"])
def test_local_wheel_travels_unchanged(desk, form):
    file = wheel(desk.folder, "acme", "local")
    text = form.format(name=file.name, folder=desk.folder)
    assert desk.packages("import acme", with_=[text]) == {"acme": "local"}
    assert Path(desk.last.wheels[0]).read_bytes() == file.read_bytes()


def test_folder_is_built_again_after_a_change_and_only_then_differs(desk):
    header = ACME + '[tool.uv.sources]\nacme = { path = "../lib", editable = true }'
    locks = []
    for source in ("first", "first", "second"):
        write_project(desk.folder / "lib", source)
        assert desk.packages("import acme", header, "bin/job.py") == {"acme": source}
        locks.append(desk.last.lock)
    assert locks[0] == locks[1] != locks[2]


def test_git_dependency_stays_at_the_locked_commit(desk, tmp_path):
    def commit(source):
        folder = write_project(tmp_path / "repository", source)
        git = (
            "git init -q -b main; git add .; git -c user.name=a -c user.email=a@a.test commit -qmx"
        )
        subprocess.run(git, shell=True, cwd=folder, check=True)
        return f"git+{folder.as_uri()}"

    url = commit("first")
    desk.project(f"acme @ {url}")
    desk.uv("lock")
    commit("second")
    assert desk.packages("import acme") == {"acme": "first"}
    assert desk.packages("import acme", with_=["acme"]) == {"acme": "first"}
    assert desk.packages("import acme", "dependencies = []", with_=[url]) == {"acme": "second"}


def test_public_package_without_a_wheel_is_built_here(desk):
    sdist(desk.public.folder, "source", "built")
    assert desk.packages("import source", with_=["source"]) == {"source": "built"}
    assert desk.last.notes == []


def test_private_package_for_another_platform_never_becomes_its_namesake(desk, company):
    header = "dependencies = [\"acme; sys_platform == 'win32'\"]\n" + pinned_to(company.url)
    assert desk.packages("", header) == {}
    assert desk.last.lock.startswith("acme==1.0 ; sys_platform == 'win32'")


def test_mac_also_sends_the_wheel_for_linux(desk, company, monkeypatch):
    monkeypatch.setattr("sysconfig.get_platform", lambda: "macosx-14.0-arm64")
    for tag in ("manylinux_2_17_x86_64", "manylinux_2_17_aarch64", "macosx_11_0_arm64"):
        wheel(company.folder, "acme", "company", "3.0", f"py3-none-{tag}")
    desk.packages("import acme", ACME + pinned_to(company.url))
    assert any(name.endswith("manylinux_2_17_x86_64.whl") for name in desk.last.wheels)


def test_import_that_no_declared_package_provides(desk):
    error = desk.refused("import acme\nimport nosuch\n", with_=["acme"])
    assert "job.py:2 imports nosuch, which" in str(error)
    # A declared package that matches no import might be the one.
    assert "tool" in desk.packages("import acme\nimport nosuch\n", with_=["acme", "tool"])


def test_requirements_that_cannot_be_met(desk):
    error = str(desk.refused("import acme", with_=["acme>9"]))
    assert error.startswith("the dependencies (acme>9) can't be resolved: Because ")
    assert "no such package: ./gone.whl" in str(desk.refused("", with_=["./gone.whl"]))


@pytest.mark.parametrize("place", ["header", "requirements", "pip"])
def test_password_is_used_to_download_and_is_not_sent(desk, tmp_path, pip, monkeypatch, place):
    with serve(tmp_path / "locked", password="opensesame") as index:
        wheel(index.folder, "acme", "locked")
        url = index.url.replace("://", f"://{USER}:opensesame@")
        monkeypatch.setenv("PIP_EXTRA_INDEX_URL" if place == "pip" else "LOCKED", url)
        desk.write("requirements.txt", "--extra-index-url ${LOCKED}\nacme")
        header = {"header": ACME + pinned_to(url), "pip": ACME}.get(place)
        assert desk.packages("import acme", header) == {"acme": "locked"}
    sent = Path(desk.last.code).read_bytes()
    assert b"import acme" in sent
    assert b"opensesame" not in sent
    assert b"127.0.0.1" not in sent


def test_hashes_in_a_requirements_file_rule_out_a_namesake(desk, company):
    pinned = pin(next(company.folder.iterdir())).replace(" --hash", " \\\n    --hash")
    desk.write("requirements.txt", pinned)
    assert "doesn't have the hashes in requirements.txt" in str(desk.refused("import acme"))
    desk.write("requirements.txt", f"--extra-index-url {company.url}\n{pinned}")
    assert desk.packages("import acme") == {"acme": "company"}


def test_machine_without_caches(desk, company, monkeypatch):
    monkeypatch.setenv("UV_NO_CACHE", "1")
    monkeypatch.setenv("XDG_CACHE_HOME", str(desk.write("not-a-folder")))
    assert desk.packages("import acme", ACME + pinned_to(company.url)) == {"acme": "company"}


def test_requirement_of_another_platform_that_cannot_be_met(desk):
    found = desk.packages("import acme", with_=["acme", "gone; sys_platform == 'win32'"])
    assert found == {"acme": "public 2.0"}


def test_a_private_wheel_is_unpacked_once_unless_its_copy_is_damaged(desk, company, monkeypatch):
    fetched = []
    unpacked = wheels.unpacked

    def counted(resolver, packages, *options):
        fetched.extend(package.name for package in packages)
        return unpacked(resolver, packages, *options)

    monkeypatch.setattr(wheels, "unpacked", counted)
    header = 'dependencies = ["acme"]\n' + pinned_to(company.url)
    for _ in range(2):
        assert desk.packages("import acme", header) == {"acme": "company"}
    assert fetched == ["acme"]
    (kept,) = platformdirs.user_cache_path("peergrid").glob("wheels/*/acme-*.whl")
    kept.write_bytes(b"damaged")
    assert desk.packages("import acme", header) == {"acme": "company"}
    assert fetched == ["acme", "acme"]


def test_second_session_does_not_ask_again_for_a_package_that_the_index_lacks(desk, tmp_path):
    site = tmp_path / "site-packages"
    for name in "acme", "unpublished":
        metadata = site / f"{name}-1.0.dist-info/METADATA"
        metadata.parent.mkdir(parents=True)
        metadata.write_text(f"Name: {name}\nVersion: 1.0\n")

    def pack():
        return notebook.pack([str(site)], Resolver(), tmp_path / "code", alone=False, works=False)

    lock, notes = pack()
    assert ("acme==1.0" in lock, "unpublished" in lock, notes) == (True, False, [])
    desk.public.requests.clear()
    assert pack() == (lock, notes)
    assert not [path for path in desk.public.requests if "unpublished" in path]


def test_refused_login_is_not_remembered_as_a_missing_package(desk, tmp_path, monkeypatch):
    request = Request(["acme==1.0"], complete=True)
    with serve(tmp_path / "locked", password="opensesame") as index:
        wheel(index.folder, "acme", "company")
        monkeypatch.setenv("UV_DEFAULT_INDEX", index.url)
        with pytest.raises(PackError):
            Resolver().attempt(request)
        netrc = desk.write("netrc", f"machine 127.0.0.1 login {USER} password opensesame")
        monkeypatch.setenv("NETRC", str(netrc))
        assert [package.pin for package in Resolver().attempt(request)] == ["acme==1.0"]
