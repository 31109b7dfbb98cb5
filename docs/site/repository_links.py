"""Resolves links to what the repository has, but the site does not.

A link to a folder leads to its README, if that is a page. Otherwise it becomes plain text, as does
a link to a Markdown file that is no page. MyST itself offers every other file for download.
"""

import posixpath

from docutils import nodes
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx


def resolve(app: Sphinx, page: nodes.document) -> None:
    for link in list(page.findall(pending_xref)):
        if link["reftype"] != "myst":
            continue
        target = link["reftarget"]
        if link["refdomain"] == "doc":
            if target not in app.env.found_docs and (app.srcdir / f"{target}.md").exists():
                link.replace_self(link.children)
            continue
        path = posixpath.normpath(posixpath.join(posixpath.dirname(app.env.docname), target))
        if f"{path}/README" in app.env.found_docs:
            link.attributes.update(refdomain="doc", reftarget=f"{path}/README", reftargetid=None)
        elif (app.srcdir / path).is_dir():
            link.replace_self(link.children)


def setup(app: Sphinx) -> None:
    app.connect("doctree-read", resolve)
