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
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tests install earlier releases from the history
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: "17"
      # The runner has Maven, Node.js, Chrome and a C compiler.
      - run: make ${{ github.event_name == 'schedule' && 'nightly' || 'test' }} PYTHON=python
