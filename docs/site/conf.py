"""How Sphinx builds the documentation site: `make docs`.

The source folder is the project's root, so a page stays where it is, and its relative links are
the same on the site as in the repository. contents.yml is the navigation.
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
    "sphinx_copybutton",
    "sphinx_external_toc",
    # In this folder:
    "command_reference",
    "python_reference",
    "repository_links",
]

include_patterns = ["*.md", "docs/**.md", "bindings/README.md", "bindings/*/README.md"]
exclude_patterns = ["README.md", ".*", "build", "tests", "bindings/*/*/**"]
external_toc_path = str(HERE / "contents.yml")

myst_heading_anchors = 6  # the anchors that GitHub makes
myst_enable_extensions = ["deflist"]  # for the options of commands
highlight_language = "text"
smartquotes = False  # they would make a dash of the two hyphens of an option

autodoc_default_options = {"members": True, "inherited-members": "object, tuple, BaseException"}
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
html_search_scorer = str(HERE / "search_scorer.js")
html_copy_source = False
html_show_copyright = False
copybutton_exclude = ".linenos, .gp, .go"  # neither prompts nor output
