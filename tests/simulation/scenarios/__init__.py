"""Tests that each set up one specific situation in a simulated cluster."""
