"""How the arrays of Flower's messages travel with compression: each one rounded by itself.

The rule for one array is in `steps`, `downlink` and `uplink`, and `entropy` codes its integers.
`server_end` and `node_end` apply it to messages, in the form that `payloads` describes. `grid` puts
the server's end around a Flower grid.

A step is the distance between two neighbouring values to which an array can be rounded. There are
two choices of steps. The steps of `Compressed` are in `bounded_steps`, which `bounded_end` selects.
For `OneBit`, the server chooses the steps by what it measures: the steps of requests in
`request_history` and `sensitivity`, and the steps of replies in `reply_history` and `rounds`.

`flat` is another format, for the codecs of `OneBit`.
"""
