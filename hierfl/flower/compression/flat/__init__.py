"""The flat format, frozen: one model with a fixed schema, as one vector for a codec of hierfl.

It serves an explicit `codec` or `downlink`, and the nodes and stored runs of releases up to 0.5.0.
"""
