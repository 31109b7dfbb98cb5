"""What dkv needs of the machine that it runs on: files, host names, and text for a terminal."""
