"""A Sphinx extension for links to repository paths that are not pages of the site.

A link to a directory is redirected to its README, if that is a page. Otherwise the link becomes
plain text, as does a link to an unpublished Markdown file. MyST turns links to all other files into
downloads.
"""

import posixpath

from docutils import nodes
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx


def resolve(app: Sphinx, page: nodes.document) -> None:
    """Rewrite a page's links to directories and to unpublished Markdown files."""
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
    """Register the extension."""
    app.connect("doctree-read", resolve)
