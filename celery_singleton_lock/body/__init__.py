"""Code for the process that runs the task's function (its "body"): a child process, or a thread.

``start`` acquires the lock, ``conflict`` handles a lock that is held, and ``run`` renews and
releases it. A "run" is one execution of a task.
"""
