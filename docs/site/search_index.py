"""A Sphinx extension that builds the Pagefind index which static/search.js queries.

Each section is indexed as a separate document. A result therefore links to the right heading, and a
long page does not match just because the words of a query are scattered over it.
"""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from html import escape
from pathlib import Path
from tempfile import TemporaryDirectory

from bs4 import BeautifulSoup
from sphinx.application import Sphinx

# Factors for the scores of pages, by path prefix. These pages mention most topics, but should rank
# below the guide that explains the topic.
PAGE_WEIGHTS = {
    "ARCHITECTURE": 0.6,
    "CHANGELOG": 0.3,
    "CONTRIBUTING": 0.5,
    "bindings/": 0.6,
    "docs/README": 0.5,
    "docs/decisions/": 0.25,
    "docs/protocol": 0.45,
    "docs/reference/async-client": 0.3,
    "docs/reference/client": 0.45,
    "docs/reference/dkv": 0.7,
    "docs/reference/errors": 0.5,
    "docs/reference/testing": 0.4,
    "docs/releasing": 0.5,
}


def page_weight(page: str) -> float:
    """Return the factor for the scores of a page's sections."""
    return next((weight for prefix, weight in PAGE_WEIGHTS.items() if page.startswith(prefix)), 1)


def split_page(page: str, html: str) -> Iterator[str]:
    """Yield an HTML document for each section and each API object of the page at this path."""
    article = BeautifulSoup(html, "html.parser").article
    for element in article.select(".headerlink, .toctree-wrapper"):
        element.decompose()
    title = article.h1.get_text()
    headings = [heading.get_text() for heading in article.select("h3")]
    # Go backwards, so that subsections are removed from a section before it is indexed.
    for section in reversed(article.select("section, dl.py:has(> dt[id])")):
        if section.name == "dl":
            anchor = section.dt["id"]
            heading = anchor.removeprefix("dkv.client.")
            # The signature of a method does not include the name of its class.
            section.insert(0, f"{heading}: ")
        else:
            element = section.select_one("h1, h2, h3, h4, h5, h6")
            anchor = "" if element.name == "h1" else section["id"]
            heading = element.get_text()
            # A recurring subheading, such as "Remedy", only makes sense as part of its parent.
            if headings.count(heading) > 1:
                continue
        metadata = {
            "title": heading,
            "page": title,
            "link": f"{page}#{anchor}",
            "weight": str(page_weight(page)),
        }
        head = "".join(
            f'<meta data-pagefind-meta="{name}[content]" content="{escape(value)}">'
            for name, value in metadata.items()
        )
        yield f'<html lang="en"><head>{head}</head><body>{section.extract()}</body></html>'


def build_index(app: Sphinx, error: Exception | None) -> None:
    """Index the pages that Sphinx has written."""
    if error:
        return
    index = app.outdir / "pagefind"
    shutil.rmtree(index, ignore_errors=True)
    # Pagefind's Python API waits 0.1 seconds per document, so run its command on files instead.
    with TemporaryDirectory() as directory:
        documents: list[str] = []
        for name in sorted(app.env.found_docs):
            page = f"{name}.html"
            documents += split_page(page, (app.outdir / page).read_text(encoding="utf-8"))
        for number, document in enumerate(documents):
            Path(directory, f"{number}.html").write_text(document, encoding="utf-8")
        options = ["--silent", "--site", directory, "--output-path", str(index)]
        subprocess.run([sys.executable, "-m", "pagefind", *options], check=True)


def setup(app: Sphinx) -> None:
    """Register the extension."""
    app.connect("build-finished", build_index)
