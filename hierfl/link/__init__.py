"""The link: the transport between a parent node and its children.

A parent is the cloud, a region or an edge; its children are the nodes directly below it. Flower
messages and the votes of each step travel over one long-lived gRPC stream per child, or within one
process.

The parent's end is `link_grid.LinkGrid`, or `memory_grid.MemoryGrid` for children on the same
machine. The child's end is `client.PlainLinkClient`. `link.proto` defines the frames on a stream,
and the calls outside a run, with which a child registers, enrols or waits for the next run.

The votes of an app's optimizers are counted in `hierfl.flower.link`, not here. The link only
carries their frames, and adds up their costs (`vote_counts`). At a child, these votes attach
through the hook in `message_session`; at a parent, through a subclass of `LinkGrid`.
"""
