"""Change a cluster's membership from the client side.

A new member goes through three roles. It is "invited" once it has been added, a "learner" once its
node has joined, and a "voter" once it has caught up and been promoted.

Modules:
    preview: Predicts the effect of a change on the quorum.
    changes: Performs single changes and waits for them.
    reconciler: Converges the membership to a list of names.
"""
