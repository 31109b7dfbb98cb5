"""Administrative tasks built on the client library, without command-line parsing or output."""
