"""The flat format, frozen: one model with a fixed schema, as one vector for a codec of hierfl.

It serves an explicit `codec` or `downlink` of `OneBit`.
"""
