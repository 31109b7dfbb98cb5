"""Reads what a program is given: environment variables, text files, durations and sizes."""
