"""Tests which files and modules are sent with a script automatically because it names them."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from grid.ipc.errors import PackError
from grid.packing.auto_files import FileCollector
from grid.packing.pack import pack
from tests.packing.test_pack import desk, manifest, members, packed, refused, told, write

pytestmark = pytest.mark.slow


__all__ = ["desk"]

HOME = (
    "config.json",
    "data/a.csv",
    "data/b.csv",
    "data/deep/c.csv",
    "photos/1.jpg",
    "photos/2.jpg",
    "part1.npy",
    "part2.npy",
    "results/old.txt",
    "tool.sh",
)
DATA = ["data/a.csv", "data/b.csv", "data/deep/c.csv"]
PHOTOS = ["photos/1.jpg", "photos/2.jpg"]


@pytest.fixture
def home(desk: Path) -> Path:
    """A folder with many files, some of which a script names."""
    for name in (*HOME, ".secret.json", "data/.hidden.csv", "photos/__pycache__/x.pyc"):
        write(desk, name, name)
    write(desk.parent, "outside.csv")
    return desk


def sent(home: Path, text: str, *arguments: str) -> list[str]:
    """Return the names of the files that are sent with a script that has this text."""
    return sorted(set(members(packed(home, text, arguments))) - {"job.py"})


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("open('config.json')", ["config.json"]),
        ("open('./config.json', 'rb')", ["config.json"]),
        ("open(b'config.json')", ["config.json"]),
        ("open('config.json', 'r+')", ["config.json"]),
        ("pd.read_csv('data/a.csv')", ["data/a.csv"]),
        ("from pathlib import Path\nfor p in Path('photos').glob('*.jpg'): p.read_bytes()", PHOTOS),
        ("import glob\nglob.glob('photos/*')", PHOTOS),
        ("import glob\nglob.glob('*.npy')", ["part1.npy", "part2.npy"]),
        ("from pathlib import Path\nsorted(Path().glob('*.npy'))", ["part1.npy", "part2.npy"]),
        (
            "from pathlib import Path\nopen(Path(__file__).parent / 'data' / 'a.csv')",
            ["data/a.csv"],
        ),
        (
            "from pathlib import Path\nHERE = Path(__file__).resolve().parent\nopen(HERE / 'data' / 'a.csv')",
            ["data/a.csv"],
        ),
        (
            "import os\nopen(os.path.join(os.path.dirname(os.path.abspath(__file__)), 'data', 'b.csv'))",
            ["data/b.csv"],
        ),
        ("import os\nopen(os.path.join('data', 'b.csv'))", ["data/b.csv"]),
        ("import os\nDATA = 'data'\nopen(os.path.join(DATA, 'b.csv'))", ["data/b.csv"]),
        ("def f(name): open(f'data/{name}.csv')", DATA),
        ("def f(name): open('data/%s.csv' % name)", DATA),
        ("def f(name): open('data/{}.csv'.format(name))", DATA),
        ("def f(i): open(f'part{i}.npy')", ["part1.npy", "part2.npy"]),
        ("for name in ['a', 'b']: open(f'data/{name}.csv')", ["data/a.csv", "data/b.csv"]),
        (
            "NAMES = ('a', 'b')\nx = [open('data/' + name + '.csv') for name in NAMES]",
            ["data/a.csv", "data/b.csv"],
        ),
        (
            "import argparse\np = argparse.ArgumentParser()\np.add_argument('--config', default='config.json')",
            ["config.json"],
        ),
        ("import os\nos.listdir('photos')", PHOTOS),
        (
            "import subprocess\nsubprocess.run(['./tool.sh', 'data/a.csv'])",
            ["data/a.csv", "tool.sh"],
        ),
        ("import os\nos.system('./tool.sh < data/a.csv > out.txt')", ["data/a.csv", "tool.sh"]),
        ("query = \"select * from 'data/a.csv'\"", ["data/a.csv"]),
        ("import grid\ngrid.files('photos/*.jpg')", PHOTOS),
        ("import os\np = f'data/{1 + 1}.csv'\nif not os.path.exists(p): open(p, 'w')", DATA),
        ("import os\nos.listdir()", sorted(HOME)),
        ("import os\nos.path.exists(input() + '.jpg')", PHOTOS),
        ("from pathlib import Path\nPath(input()).with_suffix('.jpg').is_file()", PHOTOS),
        ("import os\nos.path.isdir(f'phot{input()}')", PHOTOS),
        ("import os\nos.path.exists(input())", []),
        # what is only written, or only said
        ("open('config.json', 'w')", []),
        ("from pathlib import Path\nPath('config.json').write_text('x')", []),
        ("plt.savefig('photos/1.jpg')", []),
        ("import os\nos.makedirs('results', exist_ok=True)\nopen('results/old.txt', mode='w')", []),
        ("import os\nos.path.exists('photos') and os.path.exists('config.json')", ["config.json"]),
        ("'''See config.json.'''", []),
        ("print('*' * 10, f'{1 + 1} files', '?')", []),
        # never
        ("open('.secret.json')", []),
        ("open('../outside.csv')", []),
        ("open('/etc/hostname')", []),
    ],
)
def test_what_a_script_names_goes_along(home: Path, text: str, found: list[str]) -> None:
    assert sent(home, text) == found


PARTS = ["part1.npy", "part2.npy"]
SETTING = "json.load(open('config.json'))['out']"


@pytest.mark.parametrize(
    ("text", "others"),
    [
        (f"name = {SETTING} + '.npy'\nopen(name, 'w')", []),
        (f"np.load({SETTING} + '.npy')", PARTS),
        (f'np.load(f"{{{SETTING}}}.npy")', PARTS),
        (f"np.load('%s.npy' % {SETTING})", PARTS),
        (f"np.load('{{}}.npy'.format({SETTING}))", PARTS),
        (f"np.load('part1.npy' if {SETTING} else 'part2.npy')", PARTS),
        (f"glob.glob(os.path.join('photos', {SETTING}))", PHOTOS),
        (f"grid.files('photos/' + {SETTING})", PHOTOS),
        (f"open({SETTING} + '.npy', 'w')", []),
        (f"sys.path.append({SETTING})", []),
        (f"os.path.isdir('photos' if {SETTING} else 'data')", []),
        ("np.load(Path('config.json').read_text().strip() + '.npy')", PARTS),
        ("NAME = 'config.json'\nnp.load(settings(path=NAME).out + '.npy')", PARTS),
        ("os.system(f'photos/show {input()} config.json')", PHOTOS),
        ("os.system('photos/show * --settings=config.json')", PHOTOS),
    ],
)
def test_file_that_is_opened_beside_a_pattern_goes_along(
    home: Path, text: str, others: list[str]
) -> None:
    assert sent(home, text) == ["config.json", *others]


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("np.load(settings['photos'] + '.npy')", PARTS),
        ("np.load(settings.get('photos') + '.npy')", PARTS),
        ("np.load(open('config.json', 'w').name + '.npy')", PARTS),
        ("open(os.getenv('OUT', 'results/old.txt'), 'w')", []),
        ("np.load(open('.secret.json').read() + '.npy')", PARTS),
        ("np.load(settings('../outside.csv') + '.npy')", PARTS),
        ("np.load(settings('id_rsa') + '.npy')", PARTS),
    ],
)
def test_pattern_brings_no_other_names_along(home: Path, text: str, found: list[str]) -> None:
    write(home, "id_rsa", "-----BEGIN OPENSSH PRIVATE KEY-----\n")
    assert sent(home, text) == found


def test_file_beside_a_pattern_stays_if_the_job_is_to_lack_it(home: Path) -> None:
    submission = packed(home, f"np.load({SETTING} + '.npy')", without=["config.json"])
    assert sorted(members(submission)) == ["job.py", *PARTS]


def test_named_file_gets_room_before_a_pattern_with_one_match(home: Path) -> None:
    write(home, "config.json", "x" * 60)
    write(home, "old.csv", "x" * 50)
    collector = FileCollector(home, home / "job.py")
    for text in "*.csv", "config.json":
        collector.take(text, home)
    chosen, _, _ = collector.choose(room=100, known=[])
    assert chosen == [str(home / "config.json")]


def test_arguments_that_name_files_go_along(home: Path) -> None:
    assert sent(home, "", "config.json", "--data=data/a.csv", "photos", "x", "3", "*.npy") == [
        "config.json",
        "data/a.csv",
        "part1.npy",
        "part2.npy",
        *PHOTOS,
    ]
    assert sent(home, "", "../outside.csv", ".secret.json") == ["../outside.csv"]


def test_files_that_a_configuration_names_go_along(home: Path) -> None:
    write(
        home,
        "settings.json",
        '{"input": "photos", "model": "part1.npy", "next": "more/list.txt", "size": 3}',
    )
    write(home, "more/list.txt", "a.txt 1\ndata/a.csv 2\nresults\n")
    write(home, "more/a.txt")
    assert sent(home, "import json\njson.load(open('settings.json'))") == [
        "data/a.csv",
        "more/a.txt",
        "more/list.txt",
        "part1.npy",
        *PHOTOS,
        "settings.json",
    ]
    assert "part1.npy" in sent(home, "", "settings.json")


def test_files_that_a_shell_script_names_go_along(home: Path) -> None:
    write(
        home,
        "tools/run.sh",
        '. "$(dirname "$0")/lib.sh"\nawk -f ${HERE}/sum.awk data/a.csv\ntool results photos\n',
    )
    write(home, "tools/lib.sh", "echo tool\n")
    write(home, "tools/sum.awk")
    names = ["data/a.csv", "tools/lib.sh", "tools/run.sh", "tools/sum.awk"]
    assert sent(home, "import subprocess\nsubprocess.run(['sh', 'tools/run.sh'])") == names


def test_one_line_says_what_was_sent(home: Path) -> None:
    text = "open('config.json'); open(f'data/{1 + 1}.csv'); import os; os.listdir('photos')"
    assert told(packed(home, text)) == [
        "sent with the job: config.json, photos/ (2 files, 24 B), data/ (3 files, 35 B)"
    ]
    assert told(packed(home, "print()")) == []


def test_folders_that_are_written_to_are_there(home: Path) -> None:
    import tarfile

    with tarfile.open(packed(home, "open('results/new.txt', 'w')").code) as archive:
        assert archive.getnames() == ["desk", "desk/results", "desk/job.py"]


def test_job_that_loads_an_unsent_dotenv_is_refused(home: Path) -> None:
    text = "def load_dotenv(): pass\nload_dotenv()"
    assert told(packed(home, text)) == []
    write(home, ".env", "KEY=1")
    with pytest.raises(PackError, match=r"reads variables from \.env, which is not sent") as error:
        packed(home, text)
    assert error.value.hint.startswith("add --without KEY, or --env in its place for one that")
    assert ".env" in members(packed(home, text, files=[".env"]))
    assert packed(home, text, env={"KEY": "1"}).env == {"KEY": "1"}


def test_too_much_is_not_uploaded_and_is_named(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grid.packing.tarball.BYTES_MAX", 3000)
    write(home, "data/large.bin", "x" * 4000)
    write(home, "photos/large.jpg", "x" * 4000)
    done = packed(home, "open('config.json')\nopen(f'data/{1 + 1}.csv')\nopen('photos/large.jpg')")
    assert members(done) == ["config.json", "data/a.csv", "data/b.csv", "job.py"]
    assert told(done) == [
        "too large to send automatically: photos/large.jpg; to send it, add --file photos/large.jpg",
        "sent with the job: config.json, data/*.csv (2 files, 20 B)",
    ]


def test_folder_that_is_listed_comes_or_the_job_is_refused(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grid.packing.tarball.BYTES_MAX", 3000)
    write(home, "photos/large.jpg", "x" * 4000)
    for text in (
        "import os\nos.listdir('photos')",
        "from pathlib import Path\n[*Path('photos').glob('*.jpg')]",
    ):
        error = refused(home, text)
        assert (
            str(error)
            == "the script lists the files in photos/ (3 files, 3.9 KiB), which is too large to send automatically"
        )
        assert error.hint == "add --file photos"
        assert members(packed(home, text, files=["photos"])) == ["job.py", *PHOTOS]
    assert members(packed(home, "import glob\nglob.glob('photos/?.jpg')")) == ["job.py", *PHOTOS]


def test_links_that_lead_out_are_not_uploaded(home: Path) -> None:
    (home / "link.csv").symlink_to(home.parent / "outside.csv")
    (home / "hidden.json").symlink_to(home / ".secret.json")
    (home / "inside.json").symlink_to("config.json")
    assert sent(home, "open('link.csv'); open('hidden.json'); open('inside.json')") == [
        "config.json",
        "inside.json",
    ]


def test_peers_home_never_goes_along(home: Path) -> None:
    for name in ("identity", "machine.json", "membership"):
        write(home, f"state/{name}", "secret")
    assert sent(home, "open('state/identity'); import os; os.listdir('state')") == []


def test_files_of_a_script_elsewhere(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = write(
        home,
        "jobs/job.py",
        "open('here.txt'); from pathlib import Path; open(Path(__file__).parent / 'there.txt')",
    )
    write(home, "jobs/there.txt")
    write(home, "data/here.txt")
    monkeypatch.chdir(home / "data")
    staging = home.parent / "staging"
    staging.mkdir()
    submission = pack(script, [], {}, staging)
    assert (submission.cwd, submission.script) == ("desk/data", "desk/jobs/job.py")
    assert members(submission) == ["here.txt", "../jobs/job.py", "../jobs/there.txt"]


# ---- what is asked for ----


def test_inputs_lie_at_their_places(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (home / "tool.sh").chmod(0o755)
    done = packed(
        home,
        "",
        files=["data/*.csv", "tool.sh", "../outside.csv", str(home.parent / "outside.csv")],
    )
    assert members(done) == ["data/a.csv", "data/b.csv", "job.py", "tool.sh", "../outside.csv"]
    named = [
        "@" + str(home.parent / "outside.csv"),
        "@up1/outside.csv",
        "data/a.csv",
        "data/b.csv",
        "tool.sh",
    ]
    assert sorted(manifest(done)) == named
    assert not done.lay_out
    monkeypatch.setattr("grid.packing.tarball.BYTES_MAX", 1000)
    write(home, "data/large.bin", "x" * 4000)
    for text, lay_out in (
        ("open('data/large.bin')", True),
        ("x = input()", True),
        ("import grid\ngrid.files('data/*.bin')", False),
        ("import grid\ngrid.files('data/*.bin')\nopen('data/large.bin')", True),
    ):
        done = packed(home, text, files=["data"])
        assert (done.lay_out, members(done)) == (
            lay_out,
            ["data/.hidden.csv", "data/a.csv", "data/b.csv", "data/deep/c.csv", "job.py"],
        ), text
        assert told(done) == []


# ---- modules ----


@pytest.mark.parametrize(
    "text",
    [
        "import importlib\nimportlib.import_module('plugins.one')",
        "import importlib\nfor name in ('one', 'two'): importlib.import_module(f'plugins.{name}')",
        "import importlib, sys\nimportlib.import_module('plugins.' + sys.argv[1])",
        "__import__('plugins')",
        "import pkgutil, plugins\npkgutil.iter_modules(plugins.__path__)",
        "import runpy\nrunpy.run_module('plugins')",
        "from importlib import resources\nresources.files('plugins') / 'table.json'",
        "from importlib.resources import files\nfiles('plugins').joinpath('table.json')",
        "import pkgutil\npkgutil.get_data('plugins', 'table.json')",
        "HANDLER = 'plugins.one:run'",
    ],
)
@pytest.mark.parametrize("namespace", [False, True])
def test_modules_imported_by_name_come_whole(desk: Path, text: str, namespace: bool) -> None:
    names = ["plugins/one.py", "plugins/table.json", "plugins/two.py"]
    if not namespace:
        names.insert(0, "plugins/__init__.py")
    for name in names:
        write(desk, name)
    write(desk, "plugins/two.py", "import helper\nfrom nosuch import thing\n")
    write(desk, "helper.py")
    write(desk, "unused.py")
    assert sorted(members(packed(desk, text))) == ["helper.py", "job.py", *names]


def test_module_of_its_own_imported_by_a_name_from_a_list(desk: Path) -> None:
    write(desk, "one.py")
    write(desk, "two.py")
    assert members(
        packed(desk, "import importlib\nfor name in ['one', 'two']: importlib.import_module(name)")
    ) == [
        "job.py",
        "one.py",
        "two.py",
    ]
    assert members(packed(desk, "print('one')")) == ["job.py"]


def test_scripts_that_a_script_runs_bring_their_modules(desk: Path) -> None:
    write(desk, "other.py", "import helper\nopen('other.txt')\n")
    write(desk, "helper.py")
    write(desk, "other.txt")
    text = "import subprocess, sys\nsubprocess.run([sys.executable, 'other.py'])"
    assert sorted(members(packed(desk, text))) == ["helper.py", "job.py", "other.py", "other.txt"]


@pytest.mark.parametrize(
    "text",
    [
        "import sys\nsys.path.append('lib')\nimport inner",
        "import sys, os\nsys.path.insert(0, os.path.join(os.path.dirname(__file__), 'lib'))\nimport inner",
        "import sys\nfrom pathlib import Path\nsys.path.insert(0, str(Path(__file__).parent / 'lib'))\nimport inner",
        "import sys\nsys.path += ['lib']\nimport inner",
        "import sys\nsys.path = ['lib'] + sys.path\nimport inner",
        "import sys\nsys.path[:0] = ['lib']\nimport inner",
        "import first, inner",
    ],
)
def test_folder_added_to_the_search_path(desk: Path, text: str) -> None:
    write(desk, "lib/inner.py", "import deeper\n")
    write(desk, "lib/deeper.py")
    write(desk, "first.py", "import sys\nsys.path.append('lib')\n")
    assert [name for name in members(packed(desk, text)) if name.startswith("lib")] == [
        "lib/deeper.py",
        "lib/inner.py",
    ]


def test_archive_keeps_names_that_are_not_utf8(desk: Path) -> None:
    name = os.fsdecode(b"caf\xe9")
    write(desk, f"data/{name}.txt")
    assert sent(desk, "import os\nos.listdir('data')") == [f"data/{name}.txt"]


def test_script_that_seeds_what_its_tasks_draw_from_is_told_how_they_are_seeded(desk: Path) -> None:
    text = "import random\nrandom.seed(1)\n"
    assert (
        packed(desk, text).notes
        == packed(desk, text.replace("random.seed", "numpy.random.seed")).notes
        != []
    )
    assert packed(desk, text, seed=3).notes == []
    assert packed(desk, "import random; random.seed (1)").notes != []
    assert packed(desk, "from random import seed; seed(1)").notes != []
    assert packed(desk, f'"""An example:\n{text}"""').notes == []
    assert packed(desk, "import random\ndef task(i):\n    random.seed(i)\n").notes == []
