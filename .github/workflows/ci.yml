name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  all:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # .ci/services installs and starts its servers on Debian, as root.
    container:
      image: python:3.13-bookworm
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade test needs the previous release.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install uv and the other versions of Python
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          pip install uv
          uv python install 3.11 3.12
      - run: .ci/run
