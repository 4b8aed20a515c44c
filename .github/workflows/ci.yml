name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: python:3.11-bookworm  # .ci/run installs Debian's packages.
      options: --init --shm-size 1g
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # Tests take releases from the history.
          persist-credentials: false
      # The checkout belongs to another user than the container's.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
