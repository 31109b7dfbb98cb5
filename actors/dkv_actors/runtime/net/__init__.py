"""The node's ZeroMQ sockets, with authentication and limits on connections and memory."""
