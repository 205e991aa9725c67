"""Sphinx settings for the site. Build it with ``sphinx-build -EW -c docs . build/site``.

The source folder is the repository, so a relative link means the same on the site as on a Git host.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

from docutils import nodes
from sphinx.parsers import Parser

if TYPE_CHECKING:
    from sphinx.application import Sphinx
    from sphinx.config import Config

# The sidebar lists the pages that contents.md links. A page of docs/ that is missing there fails the build.
CONTENTS = Path(__file__).with_name("contents.md")

project = html_title = "effectlog"
root_doc = "README"
extensions = ["myst_parser", "sphinx_copybutton"]
source_suffix = {".md": "markdown", ".py": "listing", ".txt": "listing"}
include_patterns = ["README.md", "docs/**/*.md"]
exclude_patterns = [".*", "build"]  # Sphinx would otherwise walk through .venv.
myst_enable_extensions = ["alert"]  # "> [!WARNING]", which Git hosts render too.
myst_heading_anchors = 6
suppress_warnings = ["myst.header"]  # A page may skip a heading level, as on GitHub.
smartquotes = False  # They would turn the two hyphens of an option into a dash.
highlight_language = "text"
copybutton_exclude = ".gp, .go"  # Of a terminal's text, copy neither the prompts nor the output.

html_theme = "furo"
html_theme_options = {
    f"{scheme}_css_variables": {f"color-brand-{use}": colour for use in ("primary", "content", "visited")}
    for scheme, colour in {"light": "#0b6b5d", "dark": "#5fd0bd"}.items()
}
html_static_path = html_css_files = ["site.css"]
html_copy_source = False
html_show_copyright = False
html_use_index = False


class Listing(Parser):
    """Shows a source file as a page."""

    supported = ("listing",)

    def parse(self, inputstring: str, document: nodes.document) -> None:
        """Put the file's text under its path."""
        env = document.settings.env
        path = env.doc2path(env.docname, base=False)
        text = nodes.literal_block(
            inputstring, inputstring, language="python" if path.suffix == ".py" else "text"
        )
        document += nodes.section("", nodes.title(text=path.as_posix()), text, ids=["listing"])


def without_folder_links(text: str, page: Path) -> str:
    """Replace each link to a folder, for which the site has no page, with links to its Python files."""

    def files(link: re.Match[str]) -> str:
        names = sorted(file.name for file in (page.parent / link["path"]).glob("*.py"))
        listed = ", ".join(f"[`{name}`]({link['path']}/{name})" for name in names)
        return f"{link['text']} ({listed})" if names else link[0]

    return re.sub(r"\[(?P<text>[^][]+)\]\((?P<path>[\w./-]+?)/?\)", files, text)


def include_linked_files(app: Sphinx, config: Config) -> None:
    """Make a page of each text file that a page links to. Sphinx copies other linked files as they are."""
    root = Path(app.srcdir).resolve()
    pages = [page for pattern in config.include_patterns for page in root.glob(pattern)]
    for page in pages:  # The list grows.
        text = without_folder_links(page.read_text(encoding="utf-8"), page) if page.suffix == ".md" else ""
        for link in re.findall(r"\]\(([\w./-]+)[)#]", text):
            target = (page.parent / link).resolve()
            if target.suffix in source_suffix and target.is_file() and target not in pages:
                pages.append(target)
    config.include_patterns = [page.relative_to(root).as_posix() for page in pages]


def prepare_page(app: Sphinx, name: str, source: list[str]) -> None:
    """Expand links to folders, add the sidebar to the front page, and keep linked files out of the search."""
    if (page := Path(app.env.doc2path(name))).suffix == ".md":
        source[0] = without_folder_links(source[0], page)
    if name == root_doc:
        source[0] += "\n```{toctree}\n:hidden:\n\ndocs/contents\n```\n"
        for section in CONTENTS.read_text(encoding="utf-8").split("\n## ")[1:]:
            caption = section.partition("\n")[0]
            entries = "\n".join(f"docs/{page}" for page in re.findall(r"\(([\w/]+)\.md\)", section))
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{entries}\n```\n"
    elif name == "docs/reference/api":
        entries = "\n".join(re.findall(r"\((api/\w+)\.md\)", source[0]))
        source[0] += f"\n```{{toctree}}\n:hidden:\n\n{entries}\n```\n"
    elif not name.startswith("docs/"):
        app.env.metadata[name].update({"orphan": "", "no-search": ""})


def add_index(app: Sphinx, error: Exception | None) -> None:
    """Serve the front page as ``index.html`` too."""
    if error is None and app.builder.format == "html":
        shutil.copyfile(app.outdir / f"{root_doc}.html", app.outdir / "index.html")


def setup(app: Sphinx) -> None:
    """Register the functions above with Sphinx."""
    app.add_source_parser(Listing)
    app.connect("config-inited", include_linked_files)
    app.connect("source-read", prepare_page)
    app.connect("build-finished", add_index)
