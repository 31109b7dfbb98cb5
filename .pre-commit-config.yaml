# The fast parts of `make check`, using the tools that it installs in .venv.
# To enable the hooks: make check && .venv/bin/pre-commit install
repos:
  - repo: local
    hooks:
      - id: format
        name: format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, markdown]
      - id: lint
        name: lint
        entry: .venv/bin/ruff check --force-exclude --fix
        language: system
        types: [python]
      - id: types
        name: types
        entry: .venv/bin/mypy --platform linux
        language: system
        files: ^(dkv|actors|services|cli|bindings/conformance)/.*\.py$
        pass_filenames: false
      - id: javascript
        name: JavaScript
        entry: make -s check-javascript
        language: system
        types: [javascript]
        pass_filenames: false
      - id: links
        name: links and tables
        entry: .venv/bin/python -m pytest tests/unit/project/test_markdown.py
        language: system
        types: [markdown]
        pass_filenames: false
      - id: workflows
        name: workflows
        entry: make -s check-workflows
        language: system
        files: ^\.github/
        pass_filenames: false
