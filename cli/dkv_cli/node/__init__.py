"""The `dkv` program: the options of a node, and one module for each subcommand."""
