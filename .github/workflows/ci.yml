name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      full:
        description: Test the full matrix of versions
        type: boolean
        default: false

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
          - style imports migrations types package newcomer
          - docs tests
          - oldest mysqlclient
          - matrix debezium
          - released celery56
          - newest
    uses: ./.github/workflows/steps.yml
    with:
      steps: ${{ matrix.steps }}
      full: ${{ inputs.full || false }}
