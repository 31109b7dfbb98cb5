"""The parts of messages for people: escaped text, redacted secrets and advice."""
