# Runs steps of .ci/run in one job. The other workflows call this one.
name: Steps

on:
  workflow_call:
    inputs:
      steps:
        description: Steps or parts of .ci/run, separated by spaces
        type: string
        required: true
      full:
        description: Pass --full
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # .ci/run installs its programs and starts its servers on Debian, as root. The script .ci/newest also mounts /proc.
    container:
      image: debian:bookworm-slim
      options: --init --shm-size=1g ${{ (inputs.steps == 'sql' || inputs.steps == 'brokers') && '--privileged' || '' }}
    env:
      UV_CACHE_DIR: /var/cache/uv
      UV_LINK_MODE: copy
      RATTLER_CACHE_DIR: /var/cache/rattler
    steps:
      # Without git, the checkout would have no history. The file docker-clean would empty apt's cache.
      - name: Install Python, pip and git
        run: |
          rm -f /etc/apt/apt.conf.d/docker-clean
          apt-get update -qq
          apt-get install -qqy --no-install-recommends python3 python3-pip git zstd
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          echo "WEEK=$(date +%G-%V)" >>"$GITHUB_ENV"
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # The upgrade test needs the previous release.
          persist-credentials: false
      # Only downloads are cached, so every run still resolves the newest versions.
      - name: Cache the system's packages
        uses: actions/cache@v5
        with:
          path: |
            /var/cache/apt/archives/*.deb
            /var/cache/rattler
          key: programs-${{ env.WEEK }}-${{ hashFiles('.ci/programs') }}
      - name: Cache Python's packages
        uses: actions/cache@v5
        with:
          path: /var/cache/uv
          key: uv-${{ inputs.steps }}-${{ env.WEEK }}-${{ hashFiles('uv.lock') }}
          restore-keys: uv-${{ inputs.steps }}-${{ env.WEEK }}-
      - run: .ci/run programs services environment
      - run: .ci/run ${{ inputs.full && '--full' || '' }} "$STEPS"
        env:
          STEPS: ${{ inputs.steps }}
