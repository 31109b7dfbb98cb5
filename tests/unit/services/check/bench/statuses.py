"""Two sample statuses of one node, from before and after a benchmark."""

from dkv._protocol.status import (
    ConsensusStatus,
    CpuTime,
    GatewayStatus,
    LogStatus,
    NodeStatus,
    ProcessStatus,
    StateMachineStatus,
)

BEFORE = NodeStatus(
    node=ProcessStatus(name="n1", pid=5, cpu=CpuTime(process_us=1_000, event_loop_us=500)),
    gateway=GatewayStatus(counters={"turns": 10}),
    consensus=ConsensusStatus(role="leader", counters={"turns": 10}),
    log=LogStatus(syncs=7, sync_us=700, counters={"turns": 10, "entries": 5}),
    state_machine=StateMachineStatus(revision=3, counters={"turns": 10}),
)
AFTER = NodeStatus(
    node=ProcessStatus(name="n1", pid=5, cpu=CpuTime(process_us=3_000, event_loop_us=1_500)),
    gateway=GatewayStatus(counters={"turns": 50}),
    consensus=ConsensusStatus(role="leader", counters={"turns": 30}),
    log=LogStatus(syncs=27, sync_us=4_700, counters={"turns": 30, "entries": 15}),
    state_machine=StateMachineStatus(
        revision=9, counters={"turns": 15, "entries": 8, "commands": 100}
    ),
)
