"""Source code shared by the test programs that fork."""

# Defines `in_child`, which runs a function in a forked child and waits for the child to exit.
FORK_HELPER = """
def in_child(call):
    sys.stdout.flush()
    if child := os.fork():
        return os.waitpid(child, 0)[1]
    try:
        call()
    except BaseException as error:
        print(type(error).__name__)
    gc.collect()
    sys.stdout.flush()
    os._exit(0)
"""
