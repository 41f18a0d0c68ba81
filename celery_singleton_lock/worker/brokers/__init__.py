"""What a worker does differently on each broker, while runs wait in it.

- ``base``: what all brokers can do. ``sqs`` is its subclass for Amazon SQS. Those for Redis and
  RabbitMQ are in ``worker/backlog/``, because they store backlogs.
- ``prefetch``, ``limits``, ``tls_buffer``: keep messages coming from RabbitMQ.
- ``redis_pop``: takes a message from a Redis queue in such a way that a crash cannot lose it.
- ``redis_list``: lists the messages that wait in a worker, so that others notice when it crashes.
- ``redis_restore``: returns messages to their Redis queues after a crash, an outage or a shutdown.
- ``access``: how commands and metrics reach the broker without hanging.
"""
