name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"  # with all long tests

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        group: [unit, rest, processes, scripts, clusters]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install actionlint and Node.js
        run: |
          "$CONDA/bin/conda" create --quiet --yes --prefix "$RUNNER_TEMP/tools" --override-channels --channel conda-forge actionlint nodejs=26
      # The container has the tested system: Debian 12 with its Slurm and Chromium, Python 3.15, and root.
      # --privileged allows network namespaces and mounts. --init reaps the orphans of processes that the tests kill.
      # The extra index has the CPU build of torch, which is several GB smaller than the CUDA build on PyPI.
      - name: Run .ci/run
        run: |
          docker run --rm --privileged --init --shm-size 4g \
            --volume "$GITHUB_WORKSPACE:/checkout:ro" \
            --volume "$RUNNER_TEMP/tools:/tools:ro" \
            --env CI --env PIP_NO_CACHE_DIR=1 --env PIP_EXTRA_INDEX_URL=https://download.pytorch.org/whl/cpu \
            python:3.15-bookworm sh -c 'cp -r /checkout /srv/clone && PATH=$PATH:/tools/bin /srv/clone/.ci/run ${{ github.event_name == 'schedule' && '--all' || '' }} ${{ matrix.group }}'

  # These tests need the runner's Docker engine.
  docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make test-docker
