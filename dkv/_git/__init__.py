"""Asks git about a directory, and keeps dkv's secrets out of repositories."""
