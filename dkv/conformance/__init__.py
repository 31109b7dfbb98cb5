"""The conformance kit: tests whether a client follows docs/protocol.md.

A client under test is run through a small driver program, against simulated nodes with which
something goes wrong. Its answers and its messages are judged by the numbered rules of the protocol.

    command       `dkvctl conformance client`: options, and verdicts as text
    rules         the numbers and the sentences
    driver        runs the program under test
    credentials   keys, certificates and trust files, valid and invalid
    fake_keys     keys, leases and history of the simulated nodes
    fake_store    their sessions
    fake_node     frames to requests, replies to frames
    transcript    what the nodes received and sent, as lines for people
    harness       one loop over the sockets, the driver and the clock
    case          how test cases are declared, and what they expect
    client_cases/ the test cases, by subject
    runner        runs the test cases, and checks every message that they produced
"""
