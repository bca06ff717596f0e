"""Sphinx settings of the documentation. `make docs` builds the site from the same Markdown files that GitHub shows."""

import re
import shutil
from itertools import batched
from pathlib import Path

from sphinx.application import Sphinx

project = "Grapevine"
extensions = ["myst_parser"]
root_doc = "README"
myst_heading_anchors = 4  # the anchors that GitHub gives headings

html_theme = "furo"
html_title = "Grapevine"
html_copy_source = False
html_show_sphinx = False
html_show_copyright = False
html_static_path = ["site.css"]
html_css_files = ["site.css"]
highlight_language = "text"
smartquotes = False  # they would change -- in options
pygments_style = "default"
pygments_dark_style = "github-dark"


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    """Build the sidebar from the groups of links on the first page. Sphinx needs it in a page, where GitHub would show it as code."""
    if page != root_doc:
        return
    introduction, *groups = re.split(r"^\*\*(.+?),?\*\*", source[0].partition("\n## ")[0], flags=re.MULTILINE)
    for caption, text in [("", introduction), *batched(groups, 2, strict=True)]:
        pages = dict.fromkeys(re.findall(r"\]\(([\w/-]+)\.md\)", text))
        options = [f":caption: {caption.replace('`', '')}"] * bool(caption) + [":hidden:"]
        source[0] += "\n".join(["\n```{toctree}", *options, "", *pages, "```\n"])


def add_methods(app: Sphinx, page: str, source: list[str]) -> None:
    """Copy the section "Choose a method" of the repository's README to the first page, and link to this copy.

    The README is outside the site, so links to it would have no target.
    """
    source[0] = source[0].replace("../README.md#choose-a-method", "README.md#choose-a-method")
    if page == root_doc:
        readme = Path(app.srcdir).parent.joinpath("README.md").read_text()
        (section,) = re.findall(r"^## Choose a method\n.*?(?=^## |\Z)", readme, re.DOTALL | re.MULTILINE)
        source[0] += "\n" + re.sub(r"\]\((?!\w+://)", "](../", section).replace("](../docs/", "](")


def add_index(app: Sphinx, error: Exception | None) -> None:
    """Make the first page also index.html, which web servers look for."""
    if error is None:
        shutil.copy(Path(app.outdir, f"{root_doc}.html"), Path(app.outdir, "index.html"))


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_methods)
    app.connect("source-read", add_navigation)
    app.connect("build-finished", add_index)
