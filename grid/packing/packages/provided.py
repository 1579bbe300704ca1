"""Checks that a job's packages provide the modules that its script imports.

A package's name often differs from those of its modules: `pillow` provides `PIL`. Only its files
tell for certain, and those must be downloaded. `missing` therefore guesses from the names first. It
is lenient, because a false error would block a valid script. If modules remain, the caller can
fetch the packages and look for them with `modules_in`.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from grid.ipc.errors import PackError
from grid.ipc.phrases import command, series
from grid.packing.terms import ImportSites, canonicalize_name, top_level

DISTRIBUTIONS = {
    "attr": "attrs",
    "Bio": "biopython",
    "bs4": "beautifulsoup4",
    "community": "python-louvain",
    "Crypto": "pycryptodome pycrypto",
    "cv2": (
        "opencv-python opencv-python-headless opencv-contrib-python opencv-contrib-python-headless"
    ),
    "dateutil": "python-dateutil",
    "docx": "python-docx",
    "dotenv": "python-dotenv",
    "faiss": "faiss-cpu faiss-gpu",
    "fitz": "pymupdf",
    "git": "gitpython",
    "igraph": "python-igraph igraph",
    "jose": "python-jose",
    "jwt": "pyjwt",
    "Levenshtein": "levenshtein",
    "magic": "python-magic python-magic-bin file-magic",
    "mpl_toolkits": "matplotlib",
    "MySQLdb": "mysqlclient",
    "nacl": "pynacl",
    "OpenSSL": "pyopenssl",
    "osgeo": "gdal",
    "PIL": "pillow",
    "pkg_resources": "setuptools",
    "pptx": "python-pptx",
    "psycopg2": "psycopg2-binary psycopg2",
    "pylab": "matplotlib",
    "pywt": "pywavelets",
    "rapidjson": "python-rapidjson",
    "ruamel": "ruamel-yaml",
    "scikits": "scikit-learn",
    "serial": "pyserial",
    "skimage": "scikit-image",
    "sklearn": "scikit-learn",
    "slugify": "python-slugify",
    "snappy": "python-snappy",
    "socks": "pysocks",
    "sqlalchemy": "sqlalchemy",
    "umap": "umap-learn",
    "usb": "pyusb",
    "yaml": "pyyaml",
    "zmq": "pyzmq",
}
"""Maps common modules to the distributions that provide them, with the most usual one first."""
PIXI_EXPORT = "pixi workspace export conda-environment environment.yml"


def candidates(name: str) -> set[str]:
    """Return the canonical names of distributions that may provide a module."""
    parts = name.split(".")
    top = parts[0]
    names: set[str] = {
        canonicalize_name("-".join(parts[: count + 1])) for count in range(len(parts))
    }
    plain = canonicalize_name(top)
    names |= {
        f"python-{plain}",
        f"py-{plain}",
        f"py{plain}",
        f"{plain}-python",
        f"{plain}-py",
        f"{plain}-binary",
    }
    names.update(DISTRIBUTIONS.get(top, "").split())
    names.update(map(canonicalize_name, _installed().get(top, ())))
    return names


@functools.cache
def _installed() -> Mapping[str, list[str]]:
    """Return a map from each module installed here to the distributions that provide it."""
    import importlib.metadata

    return importlib.metadata.packages_distributions()


def suggestion(name: str) -> str:
    """Return the distribution to declare for a module."""
    top = top_level(name)
    if top in DISTRIBUTIONS:
        return DISTRIBUTIONS[top].split()[0]
    owners = _installed().get(top)
    return owners[0] if owners else canonicalize_name(top)


def missing(imported: ImportSites, names: Collection[str]) -> ImportSites:
    """Return the part of `imported` that no package in `names` seems to provide.

    `imported` maps the dotted names of modules to the "file:line" of an import.
    """
    # `candidates` reads the metadata of all installed packages, which is needless without names.
    provided = {top_level(name) for name in imported if names and candidates(name) & {*names}}
    return {name: where for name, where in imported.items() if top_level(name) not in provided}


def has_unexplained(imported: Iterable[str], declared: Collection[str]) -> bool:
    """Return whether a declared package matches no import.

    Such a package may provide a missing module under a name that we don't know.
    """
    return bool(declared) and not {*declared} <= set().union(*map(candidates, imported))


def modules_in(folder: Path) -> set[str]:
    """Return the names of the top-level modules in a folder of installed packages."""
    return modules_among(os.listdir(folder)) if folder.is_dir() else set()


def modules_among(paths: Iterable[str]) -> set[str]:
    """Return the names of the top-level modules that these relative paths belong to."""
    tops = {path.partition("/")[0] for path in paths}
    return {
        top.partition(".")[0] for top in tops if top.isidentifier() or top.endswith((".py", ".so"))
    }


def undeclared(script: str, absent: ImportSites, private: Collection[str] = ()) -> PackError:
    """Return the error for modules that nothing provides. `absent` maps them to "file:line".

    `private` names those of their packages that don't come from the public index. For these, the
    hint avoids `--with`, which would install a stranger's package of the same name.
    """
    modules = list(dict.fromkeys(map(top_level, absent)))
    with_options = " ".join(command("--with", suggestion(top)) for top in modules)
    hint = f"grid submit {with_options} {script}"
    if private:
        hint = (
            f"add {series(sorted(private))} to the script's header, with the index or source to use"
        )
    elif os.path.exists("pixi.toml") or os.path.exists("pixi.lock"):
        hint = f"type `pixi install` first, or type `{PIXI_EXPORT}` and add -r environment.yml"
    return PackError(
        f"{next(iter(absent.values()))} imports {series(modules)}, which the job doesn't declare",
        hint,
    )
