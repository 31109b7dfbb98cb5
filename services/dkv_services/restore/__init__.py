"""Create a cluster's data anew: `dkv restore` from a backup, `dkv recover` from surviving disks.

Modules:
    member: Restores one member. Start here.
    source: Opens and verifies the snapshot or repository to restore.
    later_revocations: Adds the revocations of later timelines.
    new_directory: Writes the data directory.
    owner: Chooses the user as whom root writes it.
    unattended: Decides whether `dkv restore --if-empty` restores.
    survivors: Compares the data directories that survive a loss of quorum.
    quorum_loss: Salvages the data in one of them.
"""
