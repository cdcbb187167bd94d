"""How the arrays of Flower's messages travel with compression: each one rounded by itself.

The rule for one array is in `steps`, `downlink` and `uplink`, and `entropy` codes its integers.
`server_end` and `node_end` apply it to messages, in the form that `payloads` describes. `grid` puts
the server's end around a Flower grid.

There are two choices of steps. Those of `Compressed` are in `bounded_steps`, which `bounded_end`
selects. For `OneBit`, the server chooses them by what it measures: those of requests in
`request_history` and `sensitivity`, those of replies in `reply_history` and `rounds`.

`flat` is the format of releases up to 0.5.0.
"""
