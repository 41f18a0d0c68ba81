# Scales workers with KEDA, which follows whichever trigger asks for more of them.
#
# The gauge counts the running and waiting tasks of each lock up to that lock's limit or rate, and
# leaves out those that wait for a paused lock. The exporter never calls a callable lock_limit, so
# such a lock counts as one task until its first task has started.
#
# The trigger on the queue also starts a worker when the exporter is down, because a worker that
# shuts down, unless it is killed, leaves a call in each queue that has a backlog. For the same
# reason, calls that wait for a paused lock keep causing one worker to start.
#
# On Redis, the list "celery" has only the priorities 0 to 2. If your calls have others, set
# minReplicaCount to 1, or add a trigger for each of kombu's other lists: "celery\x06\x163",
# "celery\x06\x166" and "celery\x06\x169".
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: shop-worker
spec:
  scaleTargetRef:
    name: shop-worker
  minReplicaCount: 0
  maxReplicaCount: 20
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus:9090
        query: sum(celery_singleton_runnable) or vector(0)
        threshold: "4"  # the --concurrency of one worker
    - type: redis  # or KEDA's rabbitmq trigger
      metadata:
        address: redis:6379
        listName: celery
        listLength: "100"
