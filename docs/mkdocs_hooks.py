"""Lets MkDocs build pages that are written to be read on a Git host.

The pages link to files outside docs/, such as SECURITY.md and the examples. MkDocs can't follow
those links, and the site has no repository URL to send them to. Each linked file therefore becomes
a page below `repository/`, and the strict build checks its links, too.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.structure.files import File, InclusionLevel

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
# Code is matched first, so that `f[0](x)` is not taken for a link.
LINK = re.compile(r"```.*?```|`[^`\n]*`|\]\((?P<path>[^)#:\s]+)(?=[)#])", re.DOTALL)

sources: dict[str, Path] = {}
"""The file or folder in the repository that each page shows, by the page's path in the site."""


def target(source: Path, link: str) -> Path:
    """Return the path that a link in `source` leads to. A folder stands for its README.md."""
    path = ((source if source.is_dir() else source.parent) / link).resolve()
    return path / "README.md" if (path / "README.md").exists() else path


def site_path(path: Path) -> str:
    """Return the path in the site of a file or folder of the repository."""
    if path.is_relative_to(DOCS) and not path.is_dir():
        return path.relative_to(DOCS).as_posix()
    # MkDocs leaves out names that begin with a dot.
    name = f"repository/{os.path.relpath(path, ROOT)}".replace("/.", "/")
    return name if path.suffix == ".md" else f"{name}.md"


def as_markdown(path: Path) -> str:
    """Return a Markdown file as it is, another file as a code block, and a folder as a list."""
    title = f"# {path.relative_to(ROOT)}\n\n"
    if path.is_dir():
        names = sorted(each.name for each in path.iterdir() if each.suffix in (".md", ".py"))
        return title + "".join(f"- [`{name}`]({name})\n" for name in names)
    text = path.read_text(encoding="utf-8")
    return text if path.suffix == ".md" else f"{title}````{path.suffix[1:]}\n{text}\n````\n"


def is_code(path: Path) -> bool:
    return path.is_file() and path.suffix != ".md"


def linked(source: Path) -> list[Path]:
    """Return the paths to which the page of a file or folder links."""
    links = [] if is_code(source) else LINK.findall(as_markdown(source))
    return [target(source, link) for link in links if link]


def on_files(files, config):
    """Add a page for each file outside the manual that a page links to, directly or not.

    The README is always added, so that its links are checked.
    """
    sources.clear()
    sources.update({each.src_uri: DOCS / each.src_uri for each in files.documentation_pages()})
    wanted = [ROOT / "README.md", *(path for page in sources.values() for path in linked(page))]
    while wanted:
        path = wanted.pop()
        name = site_path(path)
        if path.exists() and name.startswith("repository/") and name not in sources:
            sources[name] = path
            content, unlisted = as_markdown(path), InclusionLevel.NOT_IN_NAV
            files.append(File.generated(config, name, content=content, inclusion=unlisted))
            wanted += linked(path)


def on_page_markdown(markdown, page, **_):
    """Point a page's links at the site's paths, and drop the word that only the tests read."""
    source, folder = sources[page.file.src_uri], os.path.dirname(page.file.src_uri) or "."
    if is_code(source):
        return markdown

    def moved(found: re.Match[str]) -> str:
        if not found["path"]:
            # In a table's code, a Git host needs `\|` for a bar, but MkDocs shows the backslash.
            in_table = markdown.startswith("|", markdown.rfind("\n", 0, found.start()) + 1)
            return found[0].replace("\\|", "|") if in_table else found[0]
        return f"]({os.path.relpath(site_path(target(source, found['path'])), folder)}"

    return LINK.sub(moved, markdown).replace("```python fragment", "```python")
