"""A hook for MkDocs that gives the site the layout of the checkout.

The pages in docs/ link to the README, the changelog and deploy/, which MkDocs would not publish.
With the same layout, every link works unchanged, both in the site and as plain Markdown.
"""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parent.parent
PUBLISHED = (
    "*.md",
    "LICENSE",
    "deploy/*",
    "docs/**/*.md",
    "docs/*.css",
    "docs/images/*",
    "docs/examples/*.py",
)
#: The weight in a search of each part of the navigation. Without it, the references and the
#: specification come first, as they use each term most.
BOOSTS = {"Tutorials": 1, "How-to guides": 2, "Explanation": 1, "Reference": 0.1, "Project": 0.02}
_CODE = re.compile(r"(?<=<code>)[^<]+")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Keep the files of the theme, and name all others from the top of the checkout."""
    theme = [file for file in files if file.src_dir != config.docs_dir]
    paths = sorted(path for pattern in PUBLISHED for path in ROOT.glob(pattern))
    ours = [
        File(str(path.relative_to(ROOT)), str(ROOT), config.site_dir, config.use_directory_urls)
        for path in paths
    ]
    return Files([*theme, *ours])


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Let a search find the guides first."""
    page.meta["search"] = {"boost": BOOSTS[page.ancestors[-1].title]}
    return markdown


def on_page_content(html: str, **_: object) -> str:
    """Let code in a table wrap only at spaces. The theme breaks names anywhere to fit a column."""
    return re.sub(r"<td>.*?</td>", lambda cell: _CODE.sub(_keep_words_whole, cell[0]), html)


def _keep_words_whole(code: re.Match[str]) -> str:
    return re.sub(r"\S+", r'<span style="white-space: nowrap">\g<0></span>', code[0])
