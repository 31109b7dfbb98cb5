"""Code that several test directories share. It imports nothing from those directories."""
