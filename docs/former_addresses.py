"""A hook of mkdocs: the addresses that pages had in earlier releases lead to the present pages.

All pages were once at the top of the site, and some had other names. Each such address gets a
small page that sends the browser on, together with the anchor.
"""

from __future__ import annotations

from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig

from hierfl.cli.project import FORMER_PAGES

DOCS = Path(__file__).resolve().parent

REDIRECT = """<!doctype html><html lang="en"><head><meta charset="utf-8"><title>Moved</title>
<script>location.replace("{address}" + location.hash)</script>
<meta http-equiv="refresh" content="0; url={address}"><link rel="canonical" href="{address}">
</head><body>This page has moved to <a href="{address}">{address}</a>.</body></html>
"""


def on_post_build(config: MkDocsConfig) -> None:
    """Write a redirect for each former name, and for each page that is in a folder."""
    addresses = {
        page.stem: page.relative_to(DOCS).with_suffix(".html").as_posix()
        for page in DOCS.rglob("*.md")
    }
    addresses |= {former: addresses[present] for former, present in FORMER_PAGES.items()}
    for name, address in addresses.items():
        if address != f"{name}.html":
            redirect = Path(config.site_dir, f"{name}.html")
            redirect.write_text(REDIRECT.format(address=address), encoding="utf-8")
