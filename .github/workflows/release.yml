name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/full.yml

  build:
    needs: test
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0
      - name: Check that this version's data is stored
        run: |
          for dump in tests/released/data/???????.sqlite3.gz; do
            git show "$(basename "$dump" .sqlite3.gz):django_outbox/__init__.py"
          done | grep -xF "__version__ = \"${GITHUB_REF_NAME#v}\""
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: pip install uv && uv build
      - name: Check that the tag is the version
        run: ls dist/*-"${GITHUB_REF_NAME#v}".tar.gz
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  # Only this job can get a token for PyPI, and it runs none of the project's code.
  publish:
    needs: build
    runs-on: ubuntu-latest
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist/
      - uses: pypa/gh-action-pypi-publish@release/v1
