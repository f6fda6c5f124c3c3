# actionlint checks this file in CI. The workflow has not run on GitHub yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: debian:12
      # The tests mount loop devices, create network namespaces and boot machines.
      options: --privileged --init --volume /dev:/dev --volume /tmp
    steps:
      - name: Install what the next steps need
        run: apt-get update && apt-get install --yes bzip2 ca-certificates git procps python3
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - name: Run CI
        env:
          CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
        run: |
          chown -R root: .
          bash .ci/run
