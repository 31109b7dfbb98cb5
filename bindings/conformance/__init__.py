"""The conformance kit, which tests whether a client library follows docs/protocol.md.

The library is wrapped in a small program, the driver, and runs against fake nodes that inject
faults. Its results and its network traffic are checked against the protocol's numbered rules.

    __main__      The command line.
    runner        Runs the cases: `check_client`.
    rules         The rules, each marked as needed for safety or as advice.
    client_cases  The test cases, by subject.
    case          Registration, assertions and fault injection for test cases.
    harness       The event loop that serves the fake nodes and the driver.
    driver        The driver subprocess.
    credentials   Valid and invalid keys, certificates and trust files.
    fake_node     Request validation and replies.
    fake_store    Client sessions and deduplication.
    fake_keys     Keys, leases and history.
    transcript    Readable descriptions of the traffic.
"""
