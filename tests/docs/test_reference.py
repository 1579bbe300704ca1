"""The pages below docs/reference/ agree with the code."""

from __future__ import annotations

import re

import msgspec.inspect
import pytest

from cli import application, errors
from docs import generate, generate_json
from grid.ipc import script_header
from grid.ipc.answers.values import Named
from tests.docs import markdown
from tests.upgrade import snapshot

pytestmark = pytest.mark.slow


INTERNAL_VARIABLES = {
    "GRID_AS_IS",
    "GRID_CONDA_PYTHON",
    "GRID_DOTENVS",
    "GRID_DOTENV_",
    "GRID_GIT",
    "GRID_GUARDS",
    "GRID_LIBPQ",
    "GRID_OFFLINE_SHELL",
    "GRID_OUTDATED_VIEWS",
    "GRID_PATH",
    "GRID_S3_ENDPOINT",
    "GRID_S3_REGION",
    "GRID_SCHEDULER",
    "GRID_SHELL_CALLS",
    "GRID_SHELL_FOLDER",
    "GRID_SHELL_PLACE",
    "GRID_SHELL_SCHEDULER",
    "GRID_UMASK",
    "GRID_UV",
}


def sections(page: str) -> dict[str, str]:
    """Return the text below each second-level heading of a page, by that heading."""
    _, *parts = re.split(r"^## (.+)$", markdown.read(generate.FOLDER / page), flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def rows(text: str) -> dict[str, str]:
    """Map each backticked name in a table's first column to the second cell of the name's row."""
    found = re.findall(r"^\| (`.+?) \| (.+?) \|", text, re.MULTILINE)
    return {name: second for first, second in found for name in re.findall("`(.+?)`", first)}


def test_generated_pages_are_current():
    stale = [path.name for path, text in generate.pages().items() if markdown.read(path) != text]
    assert not stale, f"The code has changed. To update {' and '.join(stale)}: {generate.COMMAND}"


def test_api_page_names_no_private_module():
    page = "\n".join(generate.api_page())
    assert re.findall(r"\bgrid[./](?:api|data|ipc|peer|worker)\b\S*", page) == []


def json_keys(page: dict[str, str], heading: str, prefix: str = "") -> dict[str, str]:
    """Return the type of each key in a section of json.md, by the key's path.

    A key whose type links to another section, such as "array of [Job](#job)", has that section's
    keys below it. The keys of the sections that a section "also has" count as its own.
    """
    found = {}
    for sentence in re.findall(r"also has the keys of .+", page[heading]):
        for other in re.findall(r"\[(.+?)\]", sentence):
            found |= json_keys(page, other, prefix)
    for key, kind in rows(page[heading]).items():
        found[prefix + key] = kind
        if linked := re.search(r"\[(.+)\]\(#", kind):
            found |= json_keys(page, linked[1], prefix + key + ("[]." if "array" in kind else "."))
    return found


def test_every_recorded_json_key_is_documented_with_its_type():
    page, recorded = sections("json.md"), snapshot.load("answers")
    wrong = []
    for fact, kind in recorded.items():
        case, key = fact.split(": ")  # For example "result, exit 7: files[].size".
        keys = json_keys(page, "All commands")
        if f"{case}: error.code" not in recorded:
            command = re.split("[ ,]", case)[0]
            for heading in filter(re.compile(rf"`grid {command}\b").search, page):
                # `grid status` and `grid status JOB` print different objects.
                if ("JOB" in heading) == ("JOB" in case):
                    keys |= json_keys(page, heading)
        # The row of an array or of a mapping also gives the type of its items.
        described = keys.get(key) or keys.get(key.removesuffix("[]").removesuffix(".*"), "")
        if (above := keys.get(key.rpartition(".")[0], "")).startswith("object of"):
            described = described or above
        if key != "exit status" and (kind or "null") not in described:
            wrong.append(f"{fact} is {kind}, but json.md says {described!r}")
    assert wrong == []


class Undocumented(Named):
    size: int


def test_a_printed_field_without_a_docstring_is_refused():
    with pytest.raises(ValueError, match=r"Undocumented\.size needs a docstring"):
        list(generate_json.rows(msgspec.inspect.type_info(Undocumented), {}))


def test_every_command_with_json_has_a_section():
    commands = application.build().commands.items()
    with_json = {name for name, each in commands if any("--json" in p.opts for p in each.params)}
    assert set(re.findall(r"`grid (\w+)", " ".join(sections("json.md")))) == with_json


def test_header_keys_are_those_of_the_code():
    assert set(rows(sections("settings.md")["The script's header"])) == set(script_header.OPTIONS)


def test_environment_variables_are_those_of_the_code():
    files = [
        path for name in ("grid", "cli", "dht") for path in markdown.ROOT.glob(f"{name}/**/*.py")
    ]
    in_code = {name for path in files for name in re.findall(r'"(GRID_\w+)"', markdown.read(path))}
    listed = rows(sections("settings.md")["Environment variables"])
    assert {name for name in listed if name.startswith("GRID_")} == in_code - INTERNAL_VARIABLES


@pytest.mark.parametrize(
    "name", [name for name, value in vars(errors).items() if type(value) is int]
)
def test_every_exit_status_is_documented(name):
    assert f"\n| {getattr(errors, name)} |" in sections("settings.md")["Exit statuses"]
