"""Runs uv to choose the versions of a job's packages.

The choice is made once, on the submitting machine, and for all platforms, so that every machine
installs the same packages. uv never writes into the user's project.

A choice that depends only on a list of requirements and on the default index is cached on disk.
For `CACHE_S` seconds, the same requirements and settings then need no request to the index.

A request passes through four layers, and may run uv several times:

1. `resolve` consults the cache, and checks the hashes of a new result.
2. `_resolve_with_pips_indexes` decides which indexes to search. uv ignores pip's configuration, so
   pip's indexes are passed to it in environment variables.
3. `_compile` tries all platforms at once, and falls back to this machine's.
4. `_compile_once` writes a temporary project, and runs `uv pip compile` on it.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
import weakref
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Final

import platformdirs

from grid.ipc.errors import PackError
from grid.packing.packages import pinned, settings
from grid.packing.packages.pinned import OWN_NAME, Package, Packages
from grid.packing.packages.settings import Settings
from grid.packing.project import PYPROJECT
from grid.packing.terms import Show, Variables, canonicalize_name
from grid.worker.processes import indexes, uv_command
from grid.worker.processes.indexes import PYPI, Indexes, without_credentials

RESOLVE_S_MAX: Final = 300.0
"""The time after which uv is assumed to hang. uv needs less even with an empty cache and a slow
network.
"""
CACHE_S: Final = 24 * 3600.0
"""The time for which a choice is reused. After it, unpinned packages pick up new releases."""
CACHE_FILES_MAX: Final = 500
MESSAGE_CHARS_MAX: Final = 600
SCRATCH_NAME: Final = "grid-job"
PYPI_FILES: Final = "https://files.pythonhosted.org/"
BUILD_ARTIFACTS: Final = ("build", "*.egg-info", "*/*.egg-info")
"""The folders that setuptools writes into a project when it builds it."""
_LOCAL: Final = re.compile(r"file://([^\s\[#]+)")


@dataclass(frozen=True)
class Request:
    """The input of one resolution."""

    requirements: Sequence[str] = ()
    """Requirements such as "numpy>=2", paths and URLs."""
    files: Sequence[Path] = ()
    """Requirements files, or a project's `pyproject.toml`."""
    preferred: Sequence[Package] = ()
    """Versions that are chosen unless a requirement rules them out."""
    constraints: Sequence[str] = ()
    complete: bool = False
    """True if the requirements list every package already, so that no dependencies are added."""
    folder: Path | None = None
    """The folder that relative paths in `files` refer to, if it is not the working folder."""
    options: Sequence[str] = ()
    """The options of uv that select extras and groups of a `pyproject.toml`."""
    installed: Sequence[Package] = ()
    """Packages that the job has already, with all that they depend on. No index needs to have them.
    One is in the result only if a requirement rules its version out.
    """
    caches_files: bool = False
    """True if the result is cached even if the `files` are not self-contained."""


@dataclass
class Resolver:
    """Runs uv for one job."""

    python: str = sysconfig.get_python_version()
    """The job's minor version of Python."""
    interpreter: str = sys.executable
    """An interpreter of that version, with which uv builds packages."""
    settings: Settings = field(default_factory=dict)
    """The job's own settings of uv (see `settings.py`)."""
    cache: Path = field(default_factory=lambda: platformdirs.user_cache_path("peergrid") / "locks")
    logins: list[str] = field(default_factory=list, repr=False)
    """The servers that the resolved files name with a password. uv needs the passwords again to
    download from there, but leaves them out of its answers.
    """
    show: Show = lambda text: None
    _process: subprocess.Popen[str] | None = None
    _is_closed: bool = False

    def close(self) -> None:
        """Kill the uv that another thread is waiting for, and any that it starts later."""
        self._is_closed = True
        if self._process:
            self._process.kill()

    @cached_property
    def temporary(self) -> Path:
        """A folder that lasts as long as this object. It stands in for a cache that is unusable."""
        folder = tempfile.mkdtemp(prefix="grid-cache-")
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        return Path(folder)

    @cached_property
    def machine(self) -> Indexes:
        """The indexes that this machine is configured to use.

        `default` is the URL that takes the place of PyPI, `variables` make uv use pip's default
        index, and `pip_extra` has the URLs in pip's `extra-index-url`.
        """
        return indexes.configured(*self._uv)

    @cached_property
    def fingerprint(self) -> str:
        """A hash that identifies this process's default index (see `Indexes.fingerprint`)."""
        return self.machine.fingerprint(self._uv[1])

    def is_default(self, package: Package) -> bool:
        """Return whether a package comes from PyPI or from this machine's default index."""
        defaults = (PYPI, without_credentials(self.machine.default).rstrip("/"))
        return bool(package.index and package.hashes) and package.index in defaults

    def resolve(self, request: Request) -> Packages:
        """Return the packages that satisfy a request. Raises PackError."""
        from urllib.parse import unquote

        # Files are self-contained if only their text and one index decide the packages. A
        # `pyproject.toml` is not, because its dependencies may be computed.
        may_cache = request.caches_files or settings.are_self_contained(request.files)
        cache_file = self._cache_file(request) if may_cache else None
        with contextlib.suppress(OSError, ValueError):
            if cache_file and is_fresh(cache_file):
                return pinned.read(cache_file.read_text("utf-8"), self.cache)
        self.logins += settings.logins_in(request.files)
        # uv may build a local project to learn its dependencies, which leaves files in it.
        local_paths = [
            unquote(url) for text in request.requirements for url in _LOCAL.findall(text)
        ]
        with without_build_artifacts(
            [*map(Path, local_paths), *(file.parent for file in request.files)]
        ):
            packages = self._resolve_with_pips_indexes(request)
        _check_hashes(packages, request.files)
        if cache_file and all(map(self.is_default, packages)):
            self.remember(pinned.write(packages, self.temporary).read_bytes(), cache_file)
        return packages

    def attempt(self, request: Request) -> Packages:
        """Resolve a request that the job can do without. Raises PackError.

        Nobody corrects such a request, so it would fail again for every job. The cache therefore
        also remembers that the indexes can't satisfy it.
        """
        cache_file = self._cache_file(request).with_suffix(".txt")
        with contextlib.suppress(OSError):
            if is_fresh(cache_file):
                raise PackError(cache_file.read_text("utf-8"))
        try:
            return self.resolve(request)
        except PackError as error:
            # An outage or a refused login may be over soon. uv reports the latter as a missing
            # package, with a hint that begins with "An index".
            reason = str(error.__cause__)
            if "unsatisfiable" in reason and "An index" not in reason:
                self.remember(reason.encode(), cache_file)
            raise

    def export(self, folder: Path, *options: str) -> Packages:
        """Return the packages in a lock file of uv, which `options` select. Raises PackError."""
        # `OWN_NAME` is peergrid itself. Jobs never install it, because every machine has it.
        words = ["export", "--format", "pylock.toml", "--no-header", "--prune", OWN_NAME, *options]
        # pip's index is left out, or uv would take every lock that names PyPI for outdated.
        return pinned.read(self.run([*words, "--python", self.interpreter], folder), folder)

    def run(
        self,
        words: Sequence[str],
        project: Path,
        variables: Variables | None = None,
        *,
        cwd: Path | None = None,
        timeout_s: float = RESOLVE_S_MAX,
    ) -> str:
        """Run uv with the settings in the folder `project`, and return its stdout.

        `variables` are added to this machine's. Raises PackError, with uv's reason as its message.
        """
        uv, env = self._uv
        try:
            with subprocess.Popen(
                [uv, *words, "--project", str(project), "--color", "never"],
                cwd=cwd or project,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                encoding="utf-8",
                errors="replace",
                env=env | dict(variables or {}),
            ) as process:
                self._process = process
                try:
                    stdout, stderr = process.communicate(
                        timeout=0 if self._is_closed else timeout_s
                    )
                finally:
                    process.kill()
        except subprocess.TimeoutExpired:
            raise PackError(
                f"uv did not finish within {timeout_s:.0f} s",
                "check that the package index is reachable, and submit again",
            ) from None
        except OSError as error:
            raise PackError(
                f"uv can't be started ({uv}): {error.strerror}", "reinstall uv"
            ) from None
        # uv only warns about settings that it can't read, and goes on with the public index.
        # That is harmless only if they name no URL or path.
        is_unsafe = "during settings discovery" in stderr and "/" in repr(self.settings)
        if process.returncode or is_unsafe:
            raise PackError(_one_line(stderr.replace(f"{project}/", "")))
        return stdout

    @contextlib.contextmanager
    def scratch_project(self, dependencies: Iterable[str] = ()) -> Iterator[Path]:
        """Create a temporary project with the job's settings, and yield its folder."""
        import tomli_w

        project = {"name": SCRATCH_NAME, "version": "0", "dependencies": list(dependencies)}
        # A URL with "@" has a login. uv takes the password of an "explicit" index, but doesn't
        # search it, so each such URL is added as one.
        urls = dict.fromkeys(url for url in (*self.logins, *self.machine.pip_extra) if "@" in url)
        logins = [
            {"name": f"{SCRATCH_NAME}-{number}", "url": url, "explicit": True}
            for number, url in enumerate(urls)
        ]
        with tempfile.TemporaryDirectory(prefix="grid-packages-") as name:
            # A workspace of its own keeps uv from looking for one in the folders above.
            table = {**self.settings, "workspace": {"members": []}}
            if logins and isinstance(job_indexes := table.get("index", []), list):
                table["index"] = [*job_indexes, *logins]
            text = tomli_w.dumps({"project": project, "tool": {"uv": table}})
            Path(name, PYPROJECT).write_text(text, "utf-8")
            yield Path(name).resolve()

    @property
    def index_variables(self) -> dict[str, str]:
        """The variables that select pip's default index, if the job has none of its own."""
        return {} if settings.names_default_index(self.settings) else dict(self.machine.variables)

    @cached_property
    def _uv(self) -> tuple[str, dict[str, str]]:
        """The path of uv, and its environment variables."""
        try:
            return uv_command.uv_program(), uv_command.uv_variables()
        except uv_command.EnvironmentFailed:
            raise PackError(
                "uv is not installed, and the script needs packages", "pip install uv"
            ) from None

    def _resolve_with_pips_indexes(self, request: Request) -> Packages:
        """Resolve a request with the indexes that pip is configured to use. Raises PackError.

        pip's extra indexes (`extra-index-url`) are ignored if the job names an index of its own.
        Otherwise there are up to three attempts:

        1. Take each package from an extra index if that knows its name. pip would take the highest
           version on any index, which lets a stranger outbid a private package.
        2. If that fails, use pip's rule, since an extra index may be a mirror that lacks versions.
           The first error stands if this picks a public package in place of a private one.
        3. If the extra indexes supplied only copies of public packages, resolve without them. The
           default index has all versions for all platforms, which a partial mirror may not.
        """
        variables = self.index_variables
        if files_index := settings.default_index_in(request.files):
            return self._compile(request, variables | {"UV_DEFAULT_INDEX": files_index})
        if not self.machine.pip_extra or settings.names_index(self.settings):
            return self._compile(request, variables)
        extra_variables = variables | {"UV_INDEX": " ".join(self.machine.pip_extra)}
        try:
            packages = self._compile(request, extra_variables)
        except PackError:
            as_pip = extra_variables | {"UV_INDEX_STRATEGY": "unsafe-best-match"}
            packages = self._compile(request, as_pip)
            if any(
                self._is_namesake(each, extra_variables)
                for each in packages
                if self.is_default(each)
            ):
                raise
        from_other_indexes = [
            package for package in packages if package.index and not self.is_default(package)
        ]
        if from_other_indexes and self._are_public(from_other_indexes):
            return self._compile(request, variables)
        return packages

    def _is_namesake(self, package: Package, variables: Variables) -> bool:
        """Return whether an extra index in `variables` has a private package of the same name."""
        try:
            packages = self._compile(Request([package.name], complete=True), variables)
        except PackError:
            return False
        return not all(map(self.is_default, packages)) and not self._are_public(packages)

    def _are_public(self, packages: Sequence[Package]) -> bool:
        """Return whether the default index has the very same files as these packages."""
        pins = Request([package.pin for package in packages], complete=True)
        try:
            public = self._compile(pins, self.index_variables)
        except PackError:
            return False
        public_hashes = set().union(*(package.hashes for package in public))
        return all(package.hashes & public_hashes for package in packages)

    def _compile(self, request: Request, variables: Variables) -> Packages:
        """Choose versions for all platforms, or only for this one if another has a conflict."""
        try:
            return self._compile_once(request, variables, "--universal")
        except PackError as error:
            # Only a conflict that names a marker can be another platform's problem.
            # uv describes a conflict only as text.
            if not re.search(r"sys_platform|platform_|os_name|python_\w*version", error.message):
                raise
        return self._compile_once(request, variables, "--no-universal")

    def _compile_once(self, request: Request, variables: Variables, platforms: str) -> Packages:
        """Run `uv pip compile` in a temporary project, and return the packages with their indexes.

        `platforms` is "--universal" or "--no-universal". If some files are not on PyPI, uv runs a
        second time to name their indexes. Raises PackError.
        """
        # uv applies `[tool.uv.sources]` only to a project's dependencies, which must have names.
        named = [text for text in request.requirements if name_of(text)]
        with self.scratch_project(named) as folder:
            input_files = {
                "unnamed.txt": [text for text in request.requirements if text not in named]
                + ([f"--find-links {folder.as_uri()}"] if request.installed else []),
                "constraints.txt": request.constraints,
                "excludes.txt": [OWN_NAME],
            }
            # Each installed package gets an empty wheel, which `--find-links` offers to uv. That
            # satisfies requirements on the package. It is removed from the result below.
            for package in request.installed:
                _write_stub(package, folder)
            for name, lines in input_files.items():
                (folder / name).write_text("".join(f"{line}\n" for line in lines), "utf-8")
            words = ["pip", "compile", platforms, "--no-header", "--no-annotate", *request.options]
            words += ["--python", self.interpreter, "--python-version", self.python]
            words += ["-c", f"{folder}/constraints.txt", "--excludes", f"{folder}/excludes.txt"]
            words += [f"{folder}/{PYPROJECT}", f"{folder}/unnamed.txt", *map(str, request.files)]
            words.append("--no-deps" if request.complete else "--deps")
            cwd = request.folder or Path.cwd()
            # uv prefers the versions that its output file has already.
            output = pinned.write([*request.preferred, *request.installed], folder)
            try:
                self.run([*words, "-o", str(output)], folder, variables, cwd=cwd)
                packages = pinned.read(output.read_text("utf-8"), folder)
                packages = [each for each in packages if not _is_among(each, request.installed)]
                # `origins` maps each package's name to the URL of its index. `package.files` are
                # its wheels and source archive on that index, so a local folder has none.
                origins = {package.name: PYPI for package in packages}
                urls = (file.get("url", "") for package in packages for file in package.files)
                if not all(url.startswith(PYPI_FILES) for url in urls):
                    # uv's `pylock.toml` doesn't say which index a package is from. Ask for the same
                    # versions in the format of requirements.txt, where uv can annotate it.
                    pins_file = folder / "again.txt"
                    pins_file.write_text(
                        "".join(f"{each.pin}\n" for each in packages if each.files)
                    )
                    annotate_options = ["-o", str(pins_file), "--emit-index-annotation"]
                    origins = _origins(
                        self.run([*words, *annotate_options], folder, variables, cwd=cwd)
                    )
            except PackError as error:
                names = ", ".join([*request.requirements, *map(os.path.relpath, request.files)])
                raise PackError(
                    f"the dependencies ({without_credentials(names)}) can't be resolved: "
                    f"{error.message}",
                    error.hint or "check the names and versions, and that the index is reachable",
                ) from error
        return [
            package.changed(index=origins[package.name])
            if package.files and origins.get(package.name)
            else package
            for package in packages
        ]

    def _cache_file(self, request: Request) -> Path:
        """Return the cache's file for a request, whose name depends on all that affects uv."""
        uv, env = self._uv
        variables = sorted(item for item in env.items() if item[0].startswith("UV_"))
        texts = [settings.text_of(file) for file in indexes.uv_files(env) if os.path.isfile(file)]
        # The files count by their contents, because a temporary one has a new path each time.
        texts += [text for _, text in settings.with_included(request.files)]
        request = replace(request, files=())
        key = cache_key((request, self.python, self.settings, self.machine, uv, variables, texts))
        return self.cache / f"{key}.toml"

    def remember(self, choice: bytes, path: Path) -> None:
        """Write a file of the cache. A failure only makes the next submission slower."""
        with contextlib.suppress(OSError):
            self.cache.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=self.cache) as folder:
                Path(folder, path.name).write_bytes(choice)
                Path(folder, path.name).replace(path)
            # Evict the oldest files. The pattern matches our .toml files, and the .txt and .table
            # files of the modules beside this one.
            files = sorted(self.cache.glob("*.t*"), key=lambda file: file.stat().st_mtime)
            for file in files[:-CACHE_FILES_MAX]:
                file.unlink(missing_ok=True)


def cache_key(inputs: object) -> str:
    """Return a hash of `repr(inputs)`, by which to name a file of the cache."""
    return hashlib.sha256(os.fsencode(repr(inputs))).hexdigest()[:32]


def is_fresh(path: Path) -> bool:
    """Return whether a file of the cache is young enough to be reused. Raises OSError."""
    return 0 <= time.time() - path.stat().st_mtime < CACHE_S


def name_of(requirement: str) -> str:
    """Return the normalized name in a requirement, or "" if it is a bare path or URL."""
    from packaging.requirements import InvalidRequirement, Requirement

    try:
        return canonicalize_name(Requirement(requirement).name)
    except InvalidRequirement:
        return ""


@contextlib.contextmanager
def without_build_artifacts(folders: Sequence[Path]) -> Iterator[None]:
    """Remove the `BUILD_ARTIFACTS` that appear in these projects' folders while the block runs."""

    def present() -> set[Path]:
        return {
            path
            for folder in folders
            for pattern in BUILD_ARTIFACTS
            for path in folder.glob(pattern)
        }

    old_artifacts = present()
    try:
        yield
    finally:
        for path in sorted(present() - old_artifacts):
            shutil.rmtree(path, ignore_errors=True)


def _check_hashes(packages: Iterable[Package], files: Sequence[Path]) -> None:
    """Raise PackError if a package lacks the hashes in requirements files, which uv ignores."""
    allowed = settings.hashes_in(files)
    for pin in packages:
        # A package passes if the files give no hashes for it, through the default of `get`.
        if pin.hashes and pin.hashes.isdisjoint(allowed.get(pin.name, pin.hashes)):
            raise PackError(
                f"{pin.name} {pin.version} from {pin.index or 'the index'} doesn't have the "
                f"hashes in {', '.join(map(os.path.relpath, files))}, so it is another package",
                "name its index in the file: --extra-index-url URL",
            )


def _write_stub(package: Package, folder: Path) -> None:
    """Write an empty wheel into `folder`, which lets uv choose the package without an index."""
    import zipfile

    stem = f"{package.name.replace('-', '_')}-{package.version}"
    with zipfile.ZipFile(folder / f"{stem}-py3-none-any.whl", "w") as wheel:
        text = f"Metadata-Version: 2.1\nName: {package.name}\nVersion: {package.version}\n"
        text += "".join(f"Requires-Dist: {line}\n" for line in package.extras)
        for name, content in ("METADATA", text), ("WHEEL", "Wheel-Version: 1.0\n"), ("RECORD", ""):
            wheel.writestr(f"{stem}.dist-info/{name}", content)


def _is_among(package: Package, others: Iterable[Package]) -> bool:
    from packaging.version import Version

    return any(
        each.name == package.name and Version(each.version) == Version(package.version or "0")
        for each in others
    )


def _origins(text: str) -> dict[str, str]:
    """Map each package in the output of `--emit-index-annotation` to the URL of its index."""
    index_urls: dict[str, str] = {}
    for name, url in re.findall(r"(?m)^([\w.-]+)==.*\n\s+# from (.+)$", text):
        # If platforms get a package from different indexes, its index is recorded as "".
        index_urls[name] = url if index_urls.get(name, url) == url else ""
    return index_urls


def _one_line(text: str) -> str:
    """Return uv's error message as one line, without progress lines, boxes and passwords."""
    start = re.search(r"(?m)^\s*(error|\u00d7|warning: Failed to parse)", text)
    cleaned = re.sub(r"[\u00d7\u2500-\u25ff]+", " ", text[start.start() if start else 0 :])
    lines = [
        re.sub(r"^(error|cause|warning):\s*", "", line.strip()) for line in cleaned.splitlines()
    ]
    joined = " ".join(line for line in lines if line and not line.startswith("No solution found"))
    joined = " ".join(joined.split()).replace(f"{SCRATCH_NAME} depends on", "the job needs")
    return without_credentials(joined)[:MESSAGE_CHARS_MAX] or "uv gave no reason"
