"""The Sphinx configuration for the documentation site, which `make docs` builds.

The source directory is the project root, so relative links work both on the site and in the
repository. contents.yml defines the navigation.
"""

import sys
from pathlib import Path

from dkv import __version__

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE))

project = "dkv"
release = __version__

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx_copybutton",
    "sphinx_external_toc",
    # These extensions are in this directory.
    "command_reference",
    "python_reference",
    "repository_links",
    "search_index",
]

include_patterns = [
    "*.md",
    "docs/**.md",
    "bindings/README.md",
    "bindings/*/README.md",
    "examples/*/README.md",
]
exclude_patterns = ["README.md", ".*", "build", "tests", "bindings/*/*/**"]
external_toc_path = str(HERE / "contents.yml")

# Generate the same heading anchors as GitHub.
myst_heading_anchors = 6
# Command options are rendered as definition lists.
myst_enable_extensions = ["deflist"]
highlight_language = "text"
# Smart quotes would turn the two hyphens of an option into a dash.
smartquotes = False

# Docstrings use the Google style, with single backticks for code.
default_role = "literal"
napoleon_numpy_docstring = False
napoleon_use_rtype = False
napoleon_custom_sections = [("Attributes", "params_style")]
autodoc_default_options = {
    "members": True,
    "inherited-members": "object, tuple, dict, BaseException",
}
autodoc_preserve_defaults = True
add_module_names = False
python_use_unqualified_type_names = True
python_maximum_signature_line_length = 88
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"dkv {release}"
html_static_path = ["static"]
html_css_files = ["dkv.css"]
templates_path = ["templates"]
html_additional_pages = {"index": "to_first_page.html"}
html_copy_source = False
html_show_copyright = False
# Do not copy line numbers, prompts or command output.
copybutton_exclude = ".linenos, .gp, .go"
