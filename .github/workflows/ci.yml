name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  test:
    # Each night `make nightly`, otherwise `make test`.
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 350 || 60 }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tests install earlier releases from the history
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@v5
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: "25"
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # The runner has Maven, Chrome and a C compiler.
      - run: make ${{ github.event_name == 'schedule' && 'nightly' || 'test' }} PYTHON=python
