"""Decides whether to resume, roll back or replace the stored run when a job starts or loads a checkpoint.

    resumer     drives the process; replicas.py extends it for DDP, and handover.py for two EMAs with one name
    script      observes what the script loads, and the weights with which training begins
    runs        queries the runs that the daemon stores under the name
    decision    chooses an action, with pure functions
    actions     applies the action, which messages.py reports to the user

A loaded state does not change the stored run until the job's next update, edit or score. loading.py checks it, and
held.py serves the job's reads meanwhile. If the run must change earlier, undo.py has the daemon revert the change
unless an update follows. names.py waits for a run name that another job is using.
"""
