version: 2

build:
  os: ubuntu-24.04
  tools:
    python: "3.15"
  jobs:
    install:
      - pip install uv
      # The API reference imports the optional parts, so it needs their dependencies.
      - UV_PROJECT_ENVIRONMENT="$READTHEDOCS_VIRTUALENV_PATH" uv sync --locked --inexact

sphinx:
  configuration: docs/conf.py
  fail_on_warning: true
