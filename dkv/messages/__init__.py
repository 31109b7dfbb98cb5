"""What actors and nodes send each other: the letters, their addresses, their bytes, and the
entries of the log that they carry."""
