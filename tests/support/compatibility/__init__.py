"""The files of earlier releases, and a made-up next one."""
