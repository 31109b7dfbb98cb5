"""`dkvctl`, the command-line client. `main` lists the commands."""
