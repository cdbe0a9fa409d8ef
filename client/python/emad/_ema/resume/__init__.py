"""Decides whether to resume, roll back or replace the stored run when a job starts or loads a checkpoint.

    resumer     receives the script's calls; handover.py does so for two EMAs with one name
    reading     says what a read returns, and events.py has the pure functions that change it
    owner       is the role of a process that changes the run; replicas.py has those under DDP
    replica     is the pure state machine of a DDP replica
    opener      gets the decision and has it applied
    script      observes what the script loads, and the weights with which training begins
    runs        queries the runs that the daemon stores under the name; nodes.py combines those of several daemons
    decision    chooses an action, with pure functions
    actions     applies the action, which messages.py reports to the user

Loading an EMA state does not change the run in the daemon until the job updates the EMA, edits its values or reports an
evaluation score. loading.py validates the state, and held.py answers the job's reads from it in the meantime. Sometimes
the run must change earlier, as for flush(). undo.py then has the daemon revert the change if the job ends without doing
any of those three things. If another job is using the run's name, names.py waits for the name to become free.
"""
