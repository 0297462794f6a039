name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    strategy:
      fail-fast: false
      matrix:
        steps:
          - style imports migrations types docs package canaries
          - newcomer
          - released
          - tests
    uses: ./.github/workflows/steps.yml
    with:
      steps: ${{ matrix.steps }}
