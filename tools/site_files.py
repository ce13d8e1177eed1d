"""A hook for MkDocs that gives the site the layout of the checkout.

The pages in docs/ link to the README, the changelog and deploy/, which MkDocs would not publish.
With the same layout, every link works unchanged, both in the site and as plain Markdown.
"""

from __future__ import annotations

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parent.parent
PUBLISHED = ("*.md", "LICENSE", "deploy/*", "docs/**/*.md", "docs/images/*", "docs/examples/*.py")
#: The pages that a search should find first: what a word means, and what to do about it.
BOOSTS = {"docs/glossary.md": 4, "docs/runbook.md": 2}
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
    """Rank the search. Otherwise the specification comes first, as it uses each term most."""
    name = page.file.src_uri
    boost = 0.2 if name.startswith("docs/spec/") else BOOSTS.get(name, 1)
    page.meta["search"] = {"boost": boost}
    return markdown


def on_page_content(html: str, **_: object) -> str:
    """Let code in a table wrap only at spaces. The theme breaks names anywhere to fit a column."""
    return re.sub(r"<td>.*?</td>", lambda cell: _CODE.sub(_keep_words_whole, cell[0]), html)


def _keep_words_whole(code: re.Match[str]) -> str:
    return re.sub(r"\S+", r'<span style="white-space: nowrap">\g<0></span>', code[0])
