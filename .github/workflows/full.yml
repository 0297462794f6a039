# Runs each part of .ci/run --full in its own job.
name: Full

on:
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  parts:
    strategy:
      fail-fast: false
      matrix:
        part: [checks, suite, variants, sql, celery, brokers, servers, django52, django60]
    uses: ./.github/workflows/steps.yml
    with:
      steps: ${{ matrix.part }}
      full: true
