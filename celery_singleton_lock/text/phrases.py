"""Words that one part of the package writes, and another searches for.

Decide by a type or a field if you can. These are for text that arrives without either. The writer
and the reader use the same constant, so that rewording a message cannot change a decision.
"""

# --- released data: other releases write and read these words too, so they never change ---

# In the error that the result backend has for a task. `why` explains it.
LEFT_TO_NEWER = "is left to the newer"
WANTED_BY_NEWER = "is wanted by the newer"
INTERRUPTED_BY = "was interrupted by"
WORKFLOW_INTERRUPTED = "a newer call has interrupted"
ITS_WORKFLOW = "its workflow"

# In the error or the log line of a repeat, which people paste into `release`.
SUCCEEDED_AS = "succeeded as"
STARTED_AT = "which started at"

# In a pause, where it says who has made it.
FOR_WHOLE_TASK = ", for all of "
CALLED_BACK_OFF = "called back_off()"

# In the warnings that a worker reports to `doctor`.
IGNORED_LIMITS = "time_limit or soft_time_limit"

# --- in messages that are not stored ---

#: A task id and its worker, in a message that people paste into `why`.
TASK_ON_WORKER = "task {} on {}"

# A starting worker tells a wrong set-up from an outage by these. Errors of the store quote each
# other as text, so a field would get lost.
REFUSED = "refused:"  # the server's reply follows
NO_SUCH_MASTER = "has no master named"
NO_CREDENTIALS = "returned no credentials"
OTHER_MODE = "is a Redis server in"
#: Mode or role that a server reports → why it cannot keep locks at this address.
UNFIT = {
    "cluster": "is a Redis Cluster node. Add +cluster to the scheme of its URL",
    "standalone": "is not a Redis Cluster node. Remove +cluster from the scheme of its URL",
    "sentinel": (
        "is a Redis Sentinel. In its URL, add +sentinel to the scheme, and /MASTER_NAME after "
        "the port"
    ),
    "replica": "is a replica, which cannot store locks. Use its primary",
}
