"""Takes a job's packages from an existing environment, such as the activated one.

An environment records the names and versions of its packages, but not the indexes that they came
from. A company's package may thus have the same name and version as a stranger's on PyPI. We
therefore compare the installed files with those of the index's wheel. If they match, the job uses
the index's package. Otherwise the installed files themselves are sent as a wheel.

That is not possible for a package that conda or the operating system has installed, because it
may rely on libraries and programs outside of Python's folders. Such a package must be on the index.
"""

from __future__ import annotations

import contextlib
import csv
import email
import filecmp
import functools
import json
import os
import re
from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote, urlsplit

import msgspec

from grid.ipc.errors import PackError
from grid.ipc.phrases import series
from grid.packing.packages import provided, wheels
from grid.packing.packages.pinned import OWN_NAME, Package, Packages, names_in
from grid.packing.packages.provided import PIXI_EXPORT
from grid.packing.packages.resolver import Request, Resolver, cache_key, is_fresh
from grid.packing.project import PythonEnvironment
from grid.packing.terms import Sizes, TomlTable, canonicalize_name, top_level

if TYPE_CHECKING:
    from packaging.requirements import Requirement


LOOKUPS_MAX: Final = 8
"""The number of packages that are looked up on the index at the same time."""
FOR_DEVELOPERS: Final = re.compile(
    r"test|dev|doc|lint|typ|bench|build|example|check|all|complete|full"
)
"""Matches the start of the names of extras that only a package's own developers need, and of
those that combine all other extras.
"""
PLATFORMS: Final = [
    {
        "sys_platform": name,
        "platform_system": system,
        "platform_machine": machine,
        "os_name": "posix",
    }
    for name, system, machine in (
        ("linux", "Linux", "x86_64"),
        ("linux", "Linux", "aarch64"),
        ("darwin", "Darwin", "arm64"),
        ("darwin", "Darwin", "x86_64"),
    )
]
"""The values of markers on the kinds of machine that can run a job."""
WRITTEN_BY_INSTALLERS: Final = re.compile(
    r".*\.dist-info/(INSTALLER|REQUESTED|direct_url\.json|uv_\w+\.json)|.*\.pyc"
)


class CachedDistribution(Distribution):
    """A package whose metadata is parsed once. The standard class parses it at every access."""

    def __init__(self, standard: Distribution) -> None:
        self._standard = standard

    def read_text(self, filename: str) -> str | None:
        return self._standard.read_text(filename)

    def locate_file(self, path: str | os.PathLike[str]) -> Any:
        return self._standard.locate_file(path)

    @cached_property
    def metadata(self) -> Any:
        # The headers are followed by the package's description, which is slow to parse.
        text = self.read_text("METADATA") or ""
        headers = text.partition("\n\n")[0]
        return email.message_from_string(headers) if text else self._standard.metadata


class Installed:
    """The packages in one environment."""

    def __init__(self, environment: PythonEnvironment) -> None:
        self.environment = environment
        self._requirements: dict[str, list[Requirement]] = {}
        """The parsed requirements of the packages that `requirements` was asked about."""
        self._files: dict[str, Sizes] = {}
        # Choosing among all packages asks the same questions many times.
        self.requirements = functools.cache(self._applicable_requirements)
        self._stamp = functools.cache(self._new_stamp)

    @cached_property
    def distributions(self) -> dict[str, Distribution]:
        """The environment's packages by their normalized names."""
        by_name: dict[str, Distribution] = {}
        for distribution in map(
            CachedDistribution, distributions(path=list(self.environment.sites))
        ):
            by_name.setdefault(canonicalize_name(distribution.metadata["Name"] or ""), distribution)
        return {
            name: distribution
            for name, distribution in by_name.items()
            if name not in ("", OWN_NAME)
        }

    def owners(self, *modules: str) -> set[str]:
        """Return the names of the packages that provide these modules, given by dotted names."""
        return set().union(*map(self._owners_of, modules))

    def _owners_of(self, module: str) -> set[str]:
        top = top_level(module)
        providers = {name for name, modules in self.modules.items() if top in modules}
        # Several packages may share a namespace, such as `google`. Prefer those whose RECORD, the
        # list of installed files, has the module's full path.
        path_pattern = re.compile(rf"(?m)^{re.escape(module.replace('.', '/'))}[/.]")
        files = {name: self.distributions[name].read_text("RECORD") or "" for name in providers}
        return {name for name in providers if path_pattern.search(files[name])} or providers

    def has(self, module: str) -> bool:
        """Return whether a module is installed, even if no package lists it as its own."""
        top = top_level(module)
        return any(top in provided.modules_in(Path(site)) for site in self.environment.sites)

    def has_other_commit(self, package: Package) -> bool:
        """Return whether a package from Git is installed from the same branch at another commit."""
        distribution = self.distributions.get(package.name)
        wanted_vcs = package.entry.get("vcs", {})
        origin = distribution.read_text("direct_url.json") if distribution else None
        installed_vcs = json.loads(origin or "{}").get("vcs_info")
        return bool(wanted_vcs and installed_vcs) and (
            installed_vcs.get("requested_revision") == wanted_vcs.get("requested-revision")
            and installed_vcs.get("commit_id") != wanted_vcs["commit-id"]
        )

    def versions(self) -> Packages:
        """Return the installed versions, in the form of preferences for the resolver."""
        return [
            Package({"name": name, "version": each.version})
            for name, each in self.distributions.items()
            if re.fullmatch(r"\d[\w.+!]*", each.version or "")
        ]

    def needed_by(self, names: Collection[str]) -> set[str]:
        """Return these packages' names with those of their installed dependencies.

        The optional dependencies of the named packages count too. pandas, for example, reads
        Parquet files with PyArrow, although neither it nor the script requires PyArrow.
        """
        # The extra "" stands for the unconditional dependencies.
        queue = [
            (name, extra)
            for name in names
            for extra in ("", *self.distributions[name].metadata.get_all("Provides-Extra", []))
            if not FOR_DEVELOPERS.match(extra)
        ]
        return self._closure(queue)

    def required_by(self, name: str) -> set[str]:
        """Return a package's name with those of the installed packages that it can't do without."""
        return self._closure([(name, "")])

    def _closure(self, queue: list[tuple[str, str]]) -> set[str]:
        """Return the names that these pairs of (package, extra) lead to, including their own."""
        # The search is breadth first, and the queue grows while the loop runs.
        seen = set(queue)
        for name, extra in queue:
            for requirement in self.requirements(name, extra):
                new_pairs = {(requirement.name, each) for each in ("", *requirement.extras)} - seen
                seen |= new_pairs
                queue += sorted(new_pairs)
        return {name for name, _ in seen}

    def _applicable_requirements(self, name: str, extra: str = "") -> list[Requirement]:
        """Return a package's requirements on installed packages, with normalized names."""
        marker_values = {"extra": extra, "python_version": self.environment.version}
        return [
            each
            for each in self._all_requirements(name)
            if each.name in self.distributions
            and (each.marker is None or each.marker.evaluate(marker_values))
        ]

    def _all_requirements(self, name: str) -> list[Requirement]:
        from packaging.requirements import InvalidRequirement, Requirement

        if name not in self._requirements:
            self._requirements[name] = []
            for text in self.distributions[name].requires or ():
                with contextlib.suppress(InvalidRequirement):
                    requirement = Requirement(text)
                    requirement.name = canonicalize_name(requirement.name)
                    self._requirements[name].append(requirement)
        return self._requirements[name]

    def _is_for_some_platforms(self, requirement: Requirement) -> bool:
        """Return whether a requirement without an extra applies to some machines, but not all."""
        if (marker := requirement.marker) is None:
            return False
        values = {"extra": "", "python_version": self.environment.version}
        return {marker.evaluate(values | platform) for platform in PLATFORMS} == {True, False}

    def _with_mac_markers(self, public: dict[str, Package]) -> Packages:
        """Return the packages, and mark those that only a Mac requires and has wheels for.

        Linux could not install such a package, as with pyobjc-core, and would refuse the job.
        """
        requirements = (each for name in public for each in self._all_requirements(name))
        conditional = self._closure(
            [
                (each.name, "")
                for each in requirements
                if each.name in public and self._is_for_some_platforms(each)
            ]
        )
        packages = []
        for name, package in public.items():
            wheels = package.entry.get("wheels")
            is_for_mac = wheels and all("-macosx_" in str(wheel) for wheel in wheels)
            marker = {"marker": "sys_platform == 'darwin'"} if is_for_mac else {}
            packages.append(Package(package.entry | marker) if name in conditional else package)
        return packages

    def _for_other_platforms(
        self, packages: Packages, public: Iterable[str], resolver: Resolver
    ) -> Packages:
        """Return what the `public` ones among `packages` require only on other platforms.

        On a Mac, PyTorch is installed without NVIDIA's libraries, which it needs on Linux. Private
        packages are left out, because the index could have a stranger's package of such a name.
        """
        present = names_in(packages)
        missing = {
            str(requirement)
            for name in public
            for requirement in self._all_requirements(name)
            if requirement.name not in present
            if not requirement.url and self._is_for_some_platforms(requirement)
        }
        if not missing:
            return []
        with_versions = [each for each in packages if each.version]
        request = Request(sorted(missing), preferred=self.versions(), installed=with_versions)
        # The grid may have no machine of the other platform, so a failure must not stop the job.
        with contextlib.suppress(PackError):
            return [each for each in resolver.attempt(request) if each.name not in present]
        return []

    def files(self, name: str) -> Sizes:
        """Return the sizes of a package's files, by their paths relative to its site folder."""
        if name not in self._files:
            rows = csv.reader((self.distributions[name].read_text("RECORD") or "").splitlines())
            sizes = {row[0]: int(row[-1]) if row[-1].isdigit() else 0 for row in rows if row}
            self._files[name] = sizes
        return self._files[name]

    def size(self, names: Iterable[str]) -> int:
        """Return the number of bytes that these packages take."""
        return sum(sum(self.files(name).values()) for name in names)

    def packages(
        self, names: Collection[str], resolver: Resolver, required: bool = True
    ) -> Packages:
        """Return the packages with these names, exactly as they are installed, and those that they
        require only on other platforms.

        One that is not on the index and can't be sent either raises PackError if the packages are
        `required`, and is left out otherwise.
        """
        public = self.public(names, resolver)
        private_names = sorted({*names} - public.keys())
        unsendable_names = [name for name in private_names if not self.is_from_wheel(name)]
        if unsendable_names and required:
            raise self.not_on_index(
                f"{name} {self.distributions[name].version}" for name in unsendable_names
            )
        packages = [
            *self._with_mac_markers(public),
            *(self._own(name, resolver) for name in private_names if name not in unsendable_names),
        ]
        return [*packages, *self._for_other_platforms(packages, public, resolver)]

    def private(self, names: Collection[str], resolver: Resolver) -> Packages:
        """Return those named packages that pip or uv has installed, but not from the index."""
        names = {name for name in names if name in self.distributions and self.is_from_wheel(name)}
        private_names = names - self.public(names, resolver).keys()
        return [self._own(name, resolver) for name in sorted(private_names)]

    def public(
        self, names: Collection[str], resolver: Resolver, resolved: Sequence[Package] = ()
    ) -> dict[str, Package]:
        """Return those of the named packages that the index has with the same files, by name.

        Comparing a large package takes seconds, so the cache remembers the public ones, until one
        of their files changes. `resolved` has the index's entries for them, if those are known.
        """
        # `resolver.settings` has the job's indexes, and `resolver.machine` has this machine's.
        inputs = self.environment.prefix, resolver.python, resolver.settings, resolver.machine
        cache_file = resolver.cache / f"{cache_key(inputs)}.table"
        # The cache maps a package's name to its stamp and its entry.
        known: dict[str, tuple[str, TomlTable]] = {}
        with contextlib.suppress(OSError, msgspec.DecodeError):
            if is_fresh(cache_file):
                known = msgspec.msgpack.decode(cache_file.read_bytes())
        stamps = {name: self._stamp(name) for name in sorted(names)}
        changed = [name for name in stamps if name not in known or known[name][0] != stamps[name]]
        found = self._on_index(changed, resolver, resolved)
        public = {name: Package(known[name][1]) for name in stamps if name not in changed}
        if found:
            known |= {name: (stamps[name], package.entry) for name, package in found.items()}
            resolver.remember(msgspec.msgpack.encode(known), cache_file)
        return public | found

    def _new_stamp(self, name: str) -> str:
        """Return a hash that changes whenever one of a package's files does."""
        distribution = self.distributions[name]
        site = distribution.locate_file("")
        facts: list[object] = [distribution.version]
        for file in self.files(name):
            if not file.endswith(".pyc"):
                with contextlib.suppress(OSError):
                    status = os.stat(f"{site}/{file}")
                    facts += file, status.st_size, status.st_mtime_ns
        return cache_key(facts)

    def _on_index(
        self, names: Collection[str], resolver: Resolver, resolved: Sequence[Package]
    ) -> dict[str, Package]:
        """Do the work of `public`, without its cache.

        `look_up` asks the index for the installed versions. `matching` then downloads their wheels,
        and keeps those whose files equal the installed ones.

        Each step first takes all packages in one run of uv. One unavailable package fails that run,
        for which `look_up` returns [] and `matching` None. The step is then repeated for each
        package by itself.
        """
        from concurrent.futures import ThreadPoolExecutor

        names = [name for name in names if not self.is_direct(name)]

        def look_up(*batch: str) -> Packages:
            pins = [f"{name}=={self.distributions[name].version}" for name in sorted(batch)]
            with contextlib.suppress(PackError):
                # With `complete`, the resolver adds no dependencies to the list.
                return resolver.resolve(Request(pins, complete=True)) if pins else []
            return []

        def matching(*batch: Package) -> Packages | None:
            with contextlib.suppress(PackError):
                # Nothing is built, because that would run the code of a possible stranger.
                folders = wheels.unpacked(resolver, batch, "--no-build")
                return [
                    candidate
                    for candidate in batch
                    if self._matches(candidate.name, folders[candidate.name])
                ]
            return None

        with ThreadPoolExecutor(LOOKUPS_MAX) as pool:
            known = [each for each in resolved if each.name in names]
            candidates = (
                known
                or look_up(*names)
                or [candidate for batch in pool.map(look_up, names) for candidate in batch]
            )
            matches = matching(*candidates)
            if matches is None:
                matches = [
                    candidate
                    for batch in pool.map(matching, candidates)
                    for candidate in batch or ()
                ]
        return {package.name: package for package in matches}

    def not_on_index(self, names: Iterable[str]) -> PackError:
        """Return the error for packages that other machines can't get."""
        installer = "conda" if self.environment.is_conda else "this system"
        return PackError(
            f"the script needs {series(names)} from {installer} (in {self.environment.prefix}), "
            "which PyPI can't supply",
            f"export it with `{PIXI_EXPORT}`, and add -r environment.yml"
            if ".pixi" in self.environment.prefix.parts
            else "name another version or source with --with, "
            "or list what the job needs in a requirements.txt",
        )

    @cached_property
    def modules(self) -> dict[str, set[str]]:
        """The top-level modules of each package, by the package's name."""
        return {
            name: {*(distribution.read_text("top_level.txt") or "").split()}
            | provided.modules_among(
                line.partition(",")[0]
                for line in (distribution.read_text("RECORD") or "").splitlines()
            )
            for name, distribution in self.distributions.items()
        }

    def is_from_wheel(self, name: str) -> bool:
        """Return whether a package was installed from a wheel, so that it can become one again."""
        distribution = self.distributions[name]
        installer = (distribution.read_text("INSTALLER") or "").strip()
        return installer not in ("conda", "debian", "rpm") and all(
            map(distribution.read_text, ("WHEEL", "RECORD"))
        )

    def is_direct(self, name: str) -> bool:
        """Return whether a package is known to have come from a path or URL, and not an index."""
        return self.is_from_wheel(name) and bool(
            self.distributions[name].read_text("direct_url.json")
        )

    def editable_folder(self, name: str) -> Path | None:
        """Return the folder to which a package points, if it is installed as editable."""
        origin = json.loads(self.distributions[name].read_text("direct_url.json") or "{}")
        is_editable = origin.get("dir_info") == {"editable": True}
        return Path(unquote(urlsplit(origin["url"]).path)) if is_editable else None

    def programs(self, name: str) -> set[str]:
        """Return the names of the programs that a package has installed."""
        scripts = self.distributions[name].entry_points.select(group="console_scripts").names
        return scripts | {file.rpartition("/")[2] for file in self.files(name) if "../bin/" in file}

    def _matches(self, name: str, folder: Path) -> bool:
        """Return whether an installed package is the one whose wheel is unpacked in `folder`."""
        distribution = self.distributions[name]
        files = wheels.files_in(folder)
        tags = wheels.tags_in(next(folder.glob("*.dist-info/WHEEL")).read_text("utf-8"))
        is_same_build = self.is_from_wheel(name) and tags == wheels.tags_in(
            distribution.read_text("WHEEL") or ""
        )
        # Installers change .dist-info and move the contents of .data, so neither is compared.
        file_matches = [
            (installed := Path(str(distribution.locate_file(file)))).is_file()
            and filecmp.cmp(installed, path)
            for file, path in files.items()
            if not file.partition("/")[0].endswith((".dist-info", ".data"))
            and (is_same_build or file.endswith(".py"))
        ]
        # Another build of the same release has other binaries, and a few other Python files.
        # It counts as the same package if at least half of its Python files are equal.
        return all(file_matches) if is_same_build else 2 * sum(file_matches) >= len(file_matches)

    def _own(self, name: str, resolver: Resolver) -> Package:
        """Return a package that is sent with the job, as a wheel of its installed files."""
        distribution = self.distributions[name]
        if folder := self.editable_folder(name):
            # The installed files of an editable package only point to its folder, so use that.
            return resolver.resolve(Request([f"{name} @ {folder.as_uri()}"], complete=True))[0]
        files = {
            file.as_posix(): path
            for file in distribution.files or ()
            if ".." not in file.parts
            and not WRITTEN_BY_INSTALLERS.fullmatch(file.as_posix())
            and (path := Path(str(file.locate()))).is_file()
        }
        wheel = wheels.zipped(files, resolver)
        return Package({"name": name, "version": distribution.version}, wheel)
