"""Tests of the calculations behind `make bench`."""
