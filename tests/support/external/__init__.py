"""Find and run programs other than dkv."""
