# The tools are those in .venv, of the versions that `make` installed: no hook is downloaded.
# Once, after `make`: .venv/bin/pre-commit install
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --check --force-exclude
        language: system
        types_or: [python, pyi]
      - id: shellcheck
        name: shellcheck
        entry: .venv/bin/shellcheck --external-sources --source-path=SCRIPTDIR
        language: system
        files: ^deploy/ssh/scripts/.*\.sh$
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types_or: [python, pyi]
        pass_filenames: false
      - id: lint-imports
        name: import contracts
        entry: .venv/bin/lint-imports --no-logo
        language: system
        types_or: [python, pyi]
        pass_filenames: false
