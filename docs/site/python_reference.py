"""Fits autodoc to dkv: docstrings are Markdown, and every public name must be on a page."""

from docutils import nodes
from docutils.utils import new_document
from myst_parser.parsers.docutils_ import Parser
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.util import logging
from sphinx.util.docutils import SphinxDirective

import dkv.client
import dkv.testing


class Markdown(SphinxDirective):
    """The directive `markdown`, whose content is Markdown."""

    has_content = True

    def run(self) -> list[nodes.Node]:
        document = new_document(self.get_location(), self.state.document.settings)
        Parser().parse("\n".join(self.content), document)
        return document.children


def mark_as_markdown(_app: Sphinx, *details: object) -> None:
    *_, lines = details
    if any(lines):
        lines[:] = [".. markdown::", "", *(f"   {line}" for line in lines), ""]


def is_left_out(_app: Sphinx, _kind: str, _name: str, member: object, *_: object) -> bool | None:
    """Leave out a field of a named tuple, whose docstring says only which number it has."""
    return (member.__doc__ or "").startswith("Alias for field number") or None


def check_public_names(_app: Sphinx, environment: BuildEnvironment) -> None:
    described = environment.domains.python_domain.objects
    for module in (dkv.client, dkv.testing):
        for name in (f"{module.__name__}.{name}" for name in module.__all__):
            if name not in described:
                logging.getLogger(__name__).warning(f"{name} is on no page of docs/reference/")


def setup(app: Sphinx) -> None:
    app.add_directive("markdown", Markdown)
    app.connect("autodoc-process-docstring", mark_as_markdown)
    app.connect("autodoc-skip-member", is_left_out)
    app.connect("env-check-consistency", check_public_names)
