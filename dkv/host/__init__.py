"""Operating system utilities: files, DNS, TCP ports, environment variables and memory."""
