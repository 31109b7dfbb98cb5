# Configures zizmor, which audits the workflows in `make check`.
rules:
  unpinned-uses:
    config:
      policies: # Trusted actions may be pinned to a tag. All others need a commit hash.
        actions/*: ref-pin
        azure/setup-helm: ref-pin
        mamba-org/setup-micromamba: ref-pin
        "*": hash-pin
