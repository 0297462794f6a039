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
    # .ci/run installs its programs and starts its servers on Debian, as root.
    container:
      image: debian:bookworm-slim
      options: --init --shm-size=1g
    steps:
      # Without git, the checkout would have no history.
      - name: Install Python, pip and git
        run: |
          apt-get update -qq
          apt-get install -qqy --no-install-recommends python3 python3-pip git
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade test needs the previous release.
          persist-credentials: false
      - run: .ci/run
