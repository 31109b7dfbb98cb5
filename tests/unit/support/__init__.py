"""Tests of the checkers on which other tests rely."""
