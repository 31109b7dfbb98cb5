"""The files of a node's data directory, including all SQL. `data_dir` has an overview."""
