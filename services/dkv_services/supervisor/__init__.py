"""Run and supervise external commands for `dkvctl lock`, `elect`, `cron` and `watch`.

The process tree is:

    dkvctl ──▶ guard ──▶ command ──▶ the command's children

Modules:
    with_lock: Holds a lock while the command runs.
    on_schedule: Runs the command as the function of a scheduled task.
    on_change: Runs the command for the events of a watch.
    guard: A watchdog process that kills the command and its children at a deadline.
    guard_control: Starts the guard and extends its deadline.
    programs: Checks that a program can be executed.
"""
