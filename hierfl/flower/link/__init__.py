"""What Flower code needs of the link besides messages: votes of its optimizers, and a quick loop.

`hierfl.link` carries messages and frames, and knows nothing of apps. This package extends it at
both ends. At a node, `voting_client` opens a `vote_channel` for each message, through which the
app's optimizers send their ballots. At the parent, `voting_grid` hands these ballots to a
`vote_exchange`, which keeps a `cluster_vote` for each round of train messages. `vote_warnings` has
the warnings about apps that do not suit votes, and `app_messages` classifies an app's messages.

`strategy_loop` lets Flower's own training loop wait for replies instead of polling, and
`flower_patches` holds every change that hierfl makes to Flower's classes.
"""
