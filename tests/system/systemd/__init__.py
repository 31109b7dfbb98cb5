"""Tests of the installation guide on hosts that boot systemd (`make systemd-test`)."""
