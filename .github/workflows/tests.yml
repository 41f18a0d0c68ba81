name: tests
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  tests:
    name: ${{ matrix.envs }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { envs: "lint,types,build,docs,newest", python: "3.12" }
          - { envs: "keys", python: "3.12" }
          - { envs: "py310-celery54,py310-celery54-stores", python: "3.10" }
          - { envs: "py311-celery55", python: "3.11" }
          - { envs: "py313-celery56", python: "3.13", rabbitmq: "4.0" }
          - { envs: "py314-celery57,py314-celery57-stores", python: "3.14", rabbitmq: "4.3", image: "redis:8", server: "redis-server", as: "SINGLETON_REDIS_8" }
          - { envs: "py315-celery57", python: "3.15", image: "valkey/valkey:9", server: "valkey-server", as: "SINGLETON_VALKEY_9" }
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      # The tests start and kill servers of their own, so they need the program, not a service.
      - name: Take the server out of its official image
        if: matrix.image
        run: |
          container=$(docker create "${{ matrix.image }}")
          docker cp --follow-link "$container:/usr/local/bin/${{ matrix.server }}" "$RUNNER_TEMP/"
          echo "${{ matrix.as }}=$RUNNER_TEMP/${{ matrix.server }}" >> "$GITHUB_ENV"
      - name: Start a RabbitMQ from its official image
        if: matrix.rabbitmq
        run: |
          docker run --detach --publish 127.0.0.1:5672:5672 "rabbitmq:${{ matrix.rabbitmq }}"
          echo "SINGLETON_RABBITMQ_URL=amqp://guest:guest@127.0.0.1:5672//" >> "$GITHUB_ENV"
      - run: .ci/run -e ${{ matrix.envs }}
