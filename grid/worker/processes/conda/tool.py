"""The program that calls py-rattler, in a child process with an environment of its own.

It imports only the standard library and py-rattler. `main` gets the name of a step and a JSON file
with the step's arguments, and prints the step's result as JSON.

`solve` and `download` have this machine's credentials, and never open a package. `link` and `adopt`
handle the packages' contents, so they run in a sandbox that can write only to the new environment.
"""

# Each step is the only task in its process, so its blocking calls delay nothing.
# ruff: noqa: ASYNC230, ASYNC240

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
from importlib import metadata
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import rattler
from rattler import exceptions, package_streaming, shell

GLIBC: Final = "2.28"
"""Packages are chosen for this version of the C library if possible. RHEL 8 has it."""
MESSAGE_CHARS_MAX: Final = 500
STAND_IN: Final = """\
#!/bin/sh
case "$1" in
activate | deactivate | init | shell | shell.* | -V | --version) ;;
info) echo "$CONDA_PREFIX" ;;
list) ls "$CONDA_PREFIX/conda-meta" | sed -n 's/[.]json$//p' ;;
run)
    shift
    while :; do
        case "$1" in -n | --name | -p | --prefix) shift 2 ;; -*) shift ;; *) exec "$@" ;; esac
    done ;;
*)
    [ "$1 $2" = "env list" ] && exec echo "$CONDA_PREFIX"
    echo "${0##*/} $1 is not available in a job: list the packages in its environment file" >&2
    exit 1 ;;
esac
"""
"""The script that replaces conda. It answers the queries that scripts print to their logs."""
SHIMS: Final = {
    **dict.fromkeys(("bin/conda", "bin/mamba", "bin/micromamba"), STAND_IN),
    **dict.fromkeys(("bin/activate", "bin/deactivate"), "#!/bin/sh\n"),
    **dict.fromkeys(("etc/profile.d/conda.sh", "etc/profile.d/mamba.sh"), ""),
}
"""The files that make `conda activate NAME` and its variants do nothing. Scripts that were written
for a cluster have such lines, but a job's environment is active already.
"""


async def main() -> None:
    """Run the step that the command line names. A failure is one line on stderr."""
    step = {each.__name__: each for each in (solve, download, link, adopt)}[sys.argv[1]]
    try:
        print(json.dumps(await step(**json.loads(Path(sys.argv[2]).read_bytes()))), flush=True)
    # The errors of py-rattler have no common base class.
    except Exception as error:
        text = re.sub(r"[\u2500-\u25ff]|Cannot solve the request because of:", " ", str(error))
        words = textwrap.shorten(
            text.replace("\nCaused by:", ":"), MESSAGE_CHARS_MAX, break_on_hyphens=False
        )
        print(f"error: {words}", file=sys.stderr, flush=True)
        os._exit(1)
    # py-rattler's threads sometimes crash an interpreter that shuts down in the usual way.
    os._exit(0)


async def solve(
    channels: list[str],
    specs: list[str],
    limits: list[str],
    platform: str,
    priority: str,
    checks_tls: bool,
    cache: str,
) -> list[dict[str, Any]]:
    """Return the records of the packages that satisfy `specs`.

    `limits` restrict the versions of packages, without asking for those packages. The other
    machines may be older than this one, so the packages are first chosen for an old system. If that
    fails, they are chosen for this machine. As under conda, CUDA builds are chosen only if this
    machine has the driver.
    """
    this_system = _system()
    baseline = {"__unix": "0", "__linux": "4.18", "__archspec": "1", "__glibc": GLIBC}
    baseline["__glibc"] = str(min(map(rattler.Version, (GLIBC, this_system.get("__glibc", GLIBC)))))
    baseline |= {name: this_system[name] for name in this_system if name.startswith("__cuda")}
    # Each system maps conda's virtual packages to their versions. They are tried in this order.
    systems = [baseline] if platform.startswith("linux") else []
    if platform == str(rattler.Subdir.current()):
        systems.append(baseline | this_system)
    gateway = rattler.Gateway(Path(cache), client=_client(checks_tls))
    while True:
        try:
            records = await rattler.solve(
                channels,
                [*map(_spec, specs)],
                gateway,
                [platform, "noarch"],
                virtual_packages=[
                    rattler.GenericVirtualPackage(
                        rattler.PackageName(name),
                        rattler.Version(version),
                        _build(platform),
                    )
                    for name, version in systems.pop(0).items()
                ],
                constraints=[*map(_spec, limits)],
                channel_priority=getattr(rattler.ChannelPriority, priority),
                add_pip_as_python_dependency=True,
            )
            return [
                json.loads(record.to_json()) | {"channel": record.channel, "fn": record.file_name}
                for record in records
            ]
        except exceptions.SolverError:
            if not systems:
                raise


async def download(files: dict[str, str], system: list[str], checks_tls: bool, store: str) -> None:
    """Download packages into the folder `store`, where each is named by its SHA-256 hash.

    `files` maps those hashes to URLs. These may name local files, so they must come from
    `Channels.locate`. Raises ValueError if a file has another hash, or if this machine doesn't meet
    the requirements in `system`, such as "__glibc >=2.28".
    """
    this_system = _system()
    for spec in map(rattler.MatchSpec, system):
        name = spec.name.normalized
        record = rattler.PackageRecord(name, this_system.get(name, "0"), _build(), 0, "noarch")
        if name not in this_system or not spec.matches(record):
            has = f"has {this_system[name]}" if name in this_system else "has none"
            raise ValueError(
                f"its conda packages need {str(spec)[2:]}, but this machine {has}. "
                "To use this machine, submit the job from one of its kind"
            )
    client = _client(checks_tls)
    for sha256, url in files.items():
        try:
            if url.startswith("file:"):
                shutil.copyfile(unquote(urlsplit(url).path), "download")
            else:
                await package_streaming.download_to_path(client, url, "download")
        except Exception as error:
            raise ValueError(
                f"{url} can't be downloaded: {error}. Check that this machine reaches the channel"
            ) from None
        with open("download", "rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() != sha256:
                raise ValueError(
                    f"{url} doesn't have the hash in the job's lock: "
                    "check that this machine's channel has the same files as the submitter's"
                )
        os.rename("download", Path(store, sha256))


async def link(archives: list[str], prefix: str, runs_scripts: bool) -> dict[str, Any]:
    """Install the packages into `prefix`.

    Return the variables that activate it, and the packages whose post-link scripts were skipped.
    """
    records = [await rattler.RepoDataRecord.from_package_archive(each) for each in archives]
    # On the same mount as the prefix, the unpacked files are linked instead of copied.
    unpacked = Path(prefix, ".unpacked")
    await rattler.install(records, prefix, unpacked, show_progress=False)
    shutil.rmtree(unpacked, ignore_errors=True)
    # py-rattler could run the scripts too, but it would ignore their failures.
    skipped = []
    for record in rattler.PackageRecord.sort_topologically(records):
        name = record.name.normalized
        if (script := Path(prefix, "bin", f".{name}-post-link.sh")).exists():
            if not runs_scripts:
                skipped.append(name)
                continue
            script_env = {"PREFIX": prefix, "PKG_NAME": name, "PKG_VERSION": str(record.version)}
            script_env["PKG_BUILDNUM"] = str(record.build_number)
            what = f"the post-link script of {name}"
            _run_activated(prefix, '. "$0"', str(script), os.environ | script_env, what)
    for name, text in SHIMS.items():
        if not os.path.lexists(path := Path(prefix, name)):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            path.chmod(0o755)
    return {"variables": _activation(prefix), "skipped": skipped}


async def adopt(source: str, site: str) -> None:
    """Move the Python packages in `source` to `site`, and remove conda's versions of them."""
    for new_package in [*metadata.distributions(path=[source])]:
        for conda_package in [*metadata.distributions(name=new_package.name, path=[site])]:
            for file in conda_package.files or ():
                Path(site, file).unlink(missing_ok=True)
        # These files include the package's programs, as "../../../bin/NAME".
        for file in new_package.files or ():
            Path(site, file).parent.mkdir(parents=True, exist_ok=True)
            Path(site, file).unlink(missing_ok=True)
            shutil.move(Path(source, file), Path(site, file))
    for folder in Path(site).glob("*.dist-info"):
        if not (folder / "METADATA").exists():
            shutil.rmtree(folder)


def _spec(text: str) -> Any:
    """Parse a requirement as leniently as conda. `rattler.solve` would reject `jq=1.7=h0_0`."""
    try:
        return rattler.MatchSpec(text)
    except exceptions.InvalidMatchSpecError as error:
        raise ValueError(f"{text} is not a valid requirement: {error}") from None


def _system() -> dict[str, str]:
    """Return the versions of this machine's virtual packages, such as "__glibc"."""
    virtual_packages = rattler.VirtualPackage.detect(rattler.VirtualPackageOverrides.from_env())
    return {
        each.name.normalized: str(each.version)
        for each in (package.into_generic() for package in virtual_packages)
    }


def _build(platform: str = "") -> Any:
    """Return the build string of the virtual packages, which matters only for "__archspec".

    It names the processor's family and not its model, so no package needs optional instructions.
    """
    family = (platform or str(rattler.Subdir.current())).partition("-")[2]
    return rattler.BuildString("x86_64" if family == "64" else family)


def _client(checks_tls: bool) -> Any:
    return rattler.Client.from_config(
        rattler.Config.from_toml(f"tls-no-verify = {json.dumps(not checks_tls)}")
    )


def _activation(prefix: str) -> dict[str, str]:
    """Return the variables that activation sets. PATH has only the folders that it adds."""
    initial_env = {"PATH": os.defpath, "HOME": os.path.expanduser("~"), "CONDA_DEFAULT_ENV": prefix}
    output = _run_activated(prefix, "/usr/bin/env -0", "sh", initial_env, "an activation script")
    activated_env = dict(entry.split("=", 1) for entry in output.split("\0") if entry)
    activated_env["PATH"] = ":".join(
        dict.fromkeys(activated_env["PATH"].replace(f":{os.defpath}", "").split(":"))
    )
    return {
        name: activated_env[name]
        for name in activated_env
        if name not in ("HOME", "PWD", "SHLVL", "_")
    }


def _run_activated(prefix: str, command: str, name: str, env: dict[str, str], what: str) -> str:
    """Run a shell command whose `$0` is `name` in the active environment, and return its stdout."""
    script = shell.activate(
        Path(prefix), shell.ActivationVariables(current_path=[f"{prefix}/bin"]), shell.Shell.bash
    ).script
    argv = [shutil.which("bash") or "/bin/sh", "-c", f"{{\n{script}\n}} >&2\n{command}", name]
    process = subprocess.run(argv, env=env, cwd=prefix, capture_output=True, errors="replace")
    if process.returncode:
        raise ValueError(
            f"{what} has failed: {(process.stdout + process.stderr)[-300:].rstrip()}. "
            "Choose another version of its package in the environment file, or leave it out"
        )
    return process.stdout
