"""Decides which samples `data.validation` holds out: samples belong to groups, which are held out.

`arrangement` orders the samples, with `layout` for windows and `row_layout` for rows; `resemblance`
measures how alike neighbours are. `groups` forms and draws groups, and `hold_out` makes the sides.
`former` has the splits of earlier releases, which stored runs keep.
"""
