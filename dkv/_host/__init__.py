"""Operating system services, and every call that differs between Linux, macOS and Windows."""
