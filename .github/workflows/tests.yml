name: tests
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  tests:
    runs-on: ubuntu-24.04
    # .ci/run takes its servers from Debian. The tests kill workers, whose children need an init.
    container: { image: "python:3.11-bookworm", options: --init }
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: .ci/run
