"""The state machine actor, which schedules the work that `dkv_actors.core.kv` implements.

state_machine      the actor: routes messages to the components below
entry_queue        applies committed log entries
read_queue         queues and serves reads
watches            holds watch requests until they have events
watch_hints        finds the changes that watches on other members wait for
job_runner         runs long work in short steps
commit_scheduler   decides when to commit state.db
compactor          requests compactions and paces the deletion of old versions
quota_alarm        reports that the storage quota is reached
snapshot_sender    streams the state to a lagging member
snapshot_receiver  receives and installs such a snapshot
state_check        verifies state.db and builds the key indexes at startup
"""
