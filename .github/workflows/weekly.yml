name: Weekly

on:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    uses: ./.github/workflows/full.yml

  # A failure here warns of a coming release of Django, Celery or another library. It does not block our releases.
  prereleases:
    uses: ./.github/workflows/steps.yml
    with:
      steps: prereleases
