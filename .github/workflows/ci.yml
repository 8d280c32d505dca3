# Runs `.ci/run`, and two checks that need macOS or Docker. This file passes actionlint, but has not yet run on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      # A runner guarantees only 14 GB for the builds and the servers.
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet

      # Without micromamba, the tests on RabbitMQ 4, Redis and Valkey would be skipped.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: ${{ runner.temp }}/micromamba-bin/micromamba
          init-shell: none

      # The script expects Debian 12 and root. Rust is pinned, because a new release adds lints.
      # - `--init` reaps the children of the servers that tests kill.
      # - The power-loss tests need `--privileged`, and the host's /dev, where new loop devices appear.
      # - The checkout is copied, because git refuses a repository that belongs to another user.
      - name: Run .ci/run on Debian 12
        run: |
          docker run --rm --init --privileged \
            --volume /dev:/dev \
            --volume "$RUNNER_TEMP/micromamba-bin/micromamba:/usr/local/bin/micromamba:ro" \
            --volume "$GITHUB_WORKSPACE:/checkout:ro" \
            rust:1.100-bookworm \
            sh -c 'cp -R /checkout /einmal && exec /einmal/.ci/run'

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      # The README's two commands.
      - run: cargo quickstart
      - run: cargo test

  containers:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    env:
      CARGO_PROFILE_DEV_DEBUG: 0
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      # testcontainers pulls the published images of Kafka and RabbitMQ.
      - run: cargo test --workspace --features einmal-tests/docker --test app containers::docker
