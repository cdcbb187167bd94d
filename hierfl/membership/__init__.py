"""Decides who takes part in a run, whom a node waits for, and how long.

`parent` and `child` are state machines in the manner of h11 and etcd's raft: `handle(event, now)`
returns actions. They have no input or output, no threads and no clock. `policy` turns a topology
into their parameters, and `deadlines` derives all their time limits.
"""
