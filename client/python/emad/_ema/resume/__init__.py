"""Resuming: what becomes of the run under a name when a job starts, or loads a checkpoint.

    resumer     the life cycle; replicas.py has what DDP adds, and handover.py what a second EMA of the process does
    script      what this rank knows: what the script has loaded, and the weights with which training begins
    runs        what the daemon has under the name
    decision    what to do with it; pure
    actions     carries that out, and messages.py tells the user

A loaded state changes nothing under the name until the job's next update, edit or score. loading.py checks it, and
held.py serves the job's reads meanwhile. names.py waits for a name that is in use. undo.py has the exceptions, which
change the run at once and have the daemon undo that if no update follows.
"""
