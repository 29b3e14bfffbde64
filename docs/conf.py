"""Sphinx configuration; build with ``make docs``.

The source directory is the repository root, so the DESIGN.md files are part of the site where they are, and relative
links work both here and in plain Markdown.
"""

import re
import tomllib
from pathlib import Path

project = "Skerry"
release = tomllib.loads((Path(__file__).parent.parent / "pyproject.toml").read_text())["project"]["version"]

extensions = ["myst_parser"]
root_doc = "docs/index"
include_patterns = ["README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md", "docs/**", "**/DESIGN.md"]
exclude_patterns = [".*", "out", "dist", "skerry-dev", "tests"]
myst_heading_anchors = 4
smartquotes = False  # It would turn the -- of an option into a dash.

html_theme = "furo"
html_title = f"Skerry {release}"
html_show_copyright = False
html_copy_source = False


def add_navigation(app, docname, source):
    """Build the sidebar from the lists of links in index.md, which keeps that page plain Markdown."""
    if docname != root_doc:
        return
    toctrees = []
    for section in source[0].split("\n## ")[1:]:
        links = re.findall(r"^- \[(.+?)\]\((.+?)\.md\)", section, re.MULTILINE)
        entries = "\n".join(f"{title} <{target}>" for title, target in links)
        toctrees.append(f"```{{toctree}}\n:hidden:\n:caption: {section.splitlines()[0]}\n\n{entries}\n```\n\n")
    source[0] = source[0].replace("\n## ", "\n" + "".join(toctrees) + "## ", 1)


def write_entry_page(app, exception):
    """Redirect the site's root to the start page."""
    if exception is None:
        redirect = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html">\n'
        (Path(app.outdir) / "index.html").write_text(redirect)


def setup(app):
    """Register the hooks above."""
    app.connect("source-read", add_navigation)
    app.connect("build-finished", write_entry_page)
