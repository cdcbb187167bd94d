"""A hook of mkdocs: files of the repository that the manual links to become pages of the site.

The manual links to examples and source files by relative paths, which work in a copy of the
repository. The site has only what is in `docs`, so each such target gets a page below `repository`.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent

LANGUAGES = {".py": "python", ".toml": "toml", ".yaml": "yaml"}
"""The suffixes of the files that a folder's page lists. Keys and data in a clone have others."""

BLOCK_OR_LINK = re.compile(r"^```.*?^```|\]\((?!\w+:)([^)#\s]+)", re.DOTALL | re.MULTILINE)
"""Matches a code block, or a relative link, whose path is then the group."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add a page for each target outside `docs`, and for the targets of these pages."""
    pending = [
        target
        for page in files.documentation_pages()
        for target in _list_targets(page.content_string, (DOCS / page.src_uri).parent)
    ]
    while pending:
        source = pending.pop()
        uri = _get_site_uri(source)
        if source.is_relative_to(DOCS) or uri in files.src_uris or not source.exists():
            continue  # mkdocs reports a link to a missing file
        text = _render_page(source)
        folder = source if source.is_dir() else source.parent
        pending += _list_targets(text, folder)
        content = f"---\nsearch: {{exclude: true}}\n---\n{_redirect_links(text, folder, uri)}"
        files.append(
            File.generated(config, uri, content=content, inclusion=InclusionLevel.NOT_IN_NAV)
        )
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Return a page of the manual with its links to the added pages."""
    if page.file.generated_by:
        return markdown
    return _redirect_links(markdown, (DOCS / page.file.src_uri).parent, page.file.src_uri)


def _list_targets(text: str, folder: Path) -> list[Path]:
    return [(folder / path).resolve() for path in BLOCK_OR_LINK.findall(text) if path]


def _get_site_uri(source: Path) -> str:
    if source.is_relative_to(DOCS):
        return source.relative_to(DOCS).as_posix()
    if source.is_dir():
        source /= "README.md"
    return f"repository/{source.relative_to(ROOT).as_posix().removesuffix('.md')}.md"


def _redirect_links(text: str, folder: Path, uri: str) -> str:
    """Turn links that are relative to `folder` into links from the site's page at `uri`."""

    def redirect(match: re.Match[str]) -> str:
        if not match[1]:
            return match[0]
        target = _get_site_uri((folder / match[1]).resolve())
        return f"]({Path(os.path.relpath(target, Path(uri).parent)).as_posix()}"

    return BLOCK_OR_LINK.sub(redirect, text)


def _render_page(source: Path) -> str:
    """Return the Markdown of a document, a source file, or a folder's README and list of files."""
    if source.name == "README.md":
        source = source.parent
    title = f"# {source.relative_to(ROOT).as_posix()}\n".replace("_", r"\_")
    if source.is_dir():
        readme = source / "README.md"
        text = readme.read_text(encoding="utf-8") if readme.exists() else title
        links = "".join(
            f"- [`{file.name}`]({file.name})\n"
            for file in sorted(source.iterdir())
            if file.suffix in LANGUAGES or (file / "__init__.py").exists()
        )
        return f"{text}\n## Files in `{source.relative_to(ROOT).as_posix()}`\n\n{links}"
    text = source.read_text(encoding="utf-8")
    if source.suffix == ".md":
        return text
    return f"{title}\n`````{LANGUAGES.get(source.suffix, 'text')}\n{text}`````\n"
