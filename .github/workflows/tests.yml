name: tests
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  tests:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    # .ci/run takes its servers from Debian. The tests kill workers, whose children need an init.
    container: { image: "python:3.11-bookworm", options: --init }
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        # What .ci/run runs one after the other.
        part:
          - lint,types,quick,hints,hints-stubs
          - py310-oldest
          - tables -- --shard=1/3
          - tables -- --shard=2/3
          - tables -- --shard=3/3
    steps:
      - uses: actions/checkout@v4
      - run: .ci/run -e ${{ matrix.part }}
  first-run:
    name: the README's two commands on ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        # These have pipx and a C compiler, but no Redis.
        system: [macos-15, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v4
      - run: pipx run tox run -e demo
      - run: pipx run tox run
