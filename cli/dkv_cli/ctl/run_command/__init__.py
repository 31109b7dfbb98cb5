"""Run a user's command: the processes of `dkvctl lock`, `dkvctl elect` and `dkvctl watch`.

dkvctl ──▶ guard ──▶ the command ──▶ its children

with_lock      dkvctl acquires, holds and releases the lock
on_change      dkvctl runs the command for the events of a watch
signals        dkvctl receives signals, and finds out whether the command has got them too
guard_control  dkvctl starts the guard, and tells it how long the command may run
guard          a program that ends the command and its children when that time is over
"""
