"""The three-node development cluster of `dkv local`, which runs as child processes."""
