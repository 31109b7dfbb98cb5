"""Option parsing and output of the programs `dkv` (the server) and `dkvctl` (the client)."""
