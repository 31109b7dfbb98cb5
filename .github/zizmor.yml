# For the audit of the workflows in `make check`.
rules:
  unpinned-uses:
    config:
      policies: # these owners may be named by a tag, all others only by a commit
        actions/*: ref-pin
        azure/setup-helm: ref-pin
        "*": hash-pin
