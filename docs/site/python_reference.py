"""A Sphinx extension that checks that the Python reference is complete, and hides noise from it."""

import inspect

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.util import logging

import dkv.client
import dkv.lowlevel
import dkv.recipes
import dkv.testing

EXPORTS = {
    f"{module.__name__}.{name}": getattr(module, name)
    for module in (dkv.client, dkv.lowlevel, dkv.recipes, dkv.testing)
    for name in module.__all__
}


def should_skip(_app: Sphinx, _kind: str, name: str, member: object, *_: object) -> bool | None:
    """Skip named tuple fields, which their class's docstring describes.

    Returns:
        True to skip the member, or None to let autodoc decide.
    """
    is_tuple_field = (member.__doc__ or "").startswith("Alias for field number")
    return True if is_tuple_field else None


def check_public_names(_app: Sphinx, environment: BuildEnvironment) -> None:
    """Warn about every exported name that no page documents."""
    for name in EXPORTS:
        if name not in environment.domains.python_domain.objects:
            logging.getLogger(__name__).warning(f"{name} is on no page of docs/reference/")


def check_client_methods(_app: Sphinx, environment: BuildEnvironment) -> None:
    """Warn about every public client method that is missing from the hand-written task groups."""
    for cls in (dkv.client.Client, dkv.client.AsyncClient):
        for name, method in inspect.getmembers_static(cls, inspect.isroutine):
            is_private = name.startswith("_") or ":meta private:" in (method.__doc__ or "")
            if is_private:
                continue
            full_name = f"dkv.client.{cls.__name__}.{name}"
            if full_name not in environment.domains.python_domain.objects:
                logging.getLogger(__name__).warning(
                    f"{full_name} is in no group of docs/reference/"
                )


def replace_separators(_app: Sphinx, document: nodes.document) -> None:
    """Put a dash between a parameter and its description.

    Sphinx emits two hyphens and relies on smart quotes to convert them, which conf.py disables.
    """
    for field in document.findall(nodes.field_body):
        for text in list(field.findall(nodes.Text)):
            if text.startswith(" -- "):
                text.parent.replace(text, nodes.Text(text.replace("--", "\N{EN DASH}", 1)))


def setup(app: Sphinx) -> None:
    """Register the extension."""
    app.connect("autodoc-skip-member", should_skip)
    app.connect("env-check-consistency", check_public_names)
    app.connect("env-check-consistency", check_client_methods)
    app.connect("doctree-read", replace_separators)
