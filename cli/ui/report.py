"""Builds a job's report, which is the page with its styles, scripts and data in one HTML file.

A report is opened from a disk or a mail, where no server sends headers. It therefore has a content
security policy of its own, which allows the page's own code by its hashes, and no request at all.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from importlib.resources import files as package_files
from typing import Final

PAGE: Final = package_files("cli.ui") / "page"
_STYLE_OR_SCRIPT: Final = re.compile(
    r'<link rel="stylesheet" href="(?P<style>[^"]+)">|<script src="(?P<script>[^"]+)"></script>'
)


def report_html(view: object, output: object, files: object) -> str:
    """Return the report, given the server's answers about a job, its output and its files."""
    hashes: dict[str, list[str]] = {"style": [], "script": []}

    def inline(match: re.Match[str]) -> str:
        tag = "style" if match["style"] else "script"
        text = (PAGE / match[tag]).read_text("utf-8")
        digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
        hashes[tag].append(f"'sha256-{digest}'")
        return f"<{tag}>{text}</{tag}>"

    page = _STYLE_OR_SCRIPT.sub(inline, (PAGE / "index.html").read_text("utf-8"))
    page = page.replace('<link rel="icon" href="icon.svg">\n', "")
    allowed = "; ".join(f"{tag}-src {' '.join(tag_hashes)}" for tag, tag_hashes in hashes.items())
    policy = f"default-src 'none'; base-uri 'none'; form-action 'none'; {allowed}"
    # Without a "<", no text of a user can end the element or begin a comment in it.
    data = json.dumps({"view": view, "output": output, "files": files}, separators=(",", ":"))
    data = data.replace("<", r"\u003c")
    head = (
        f'<meta http-equiv="Content-Security-Policy" content="{policy}">\n'
        f'<script type="application/json" id="report">{data}</script>'
    )
    return page.replace("<!-- A report has its policy and its data here. -->", head, 1)
