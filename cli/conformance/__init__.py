"""The conformance kit: tests whether a client or a node follows docs/protocol.md.

A client under test is run through a small driver program, against simulated nodes with which
something goes wrong. Its answers and its messages are judged by the numbered rules of the protocol.
A node under test is sent requests over real connections.

    rules         the numbers and the sentences
    driver        runs the program under test
    credentials   keys, certificates and trust files, valid and invalid
    fake_store    keys and sessions of the simulated nodes
    fake_node     frames to requests, replies to frames
    transcript    what the nodes received and sent, as lines for people
    harness       one loop over the sockets, the driver and the clock
    case          how test cases are declared, and what they expect
    client_cases/ the test cases for clients, by subject
    runner        runs the client cases, and checks every message that they produced
    raw_client    connections to a real node, with hand-made frames
    server_case   how test cases for nodes are declared, and what they share
    server_cases/ the test cases for nodes, by subject
    server_runner runs the server cases
    verdicts      the result of one case
"""
