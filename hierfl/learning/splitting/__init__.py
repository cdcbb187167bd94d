"""Decides which samples `data.validation` holds out for evaluation.

Neighbouring rows of a log, and overlapping windows, are nearly equal. A random split would test a
model on near copies of its training samples. So samples are held out in groups, such as whole
recordings or blocks of time, with a gap between the two sides of the split.

`arrangement` orders the samples, with `layout` for windows and `row_layout` for rows; `resemblance`
measures how alike neighbours are. `groups` forms and draws groups, and `hold_out` makes the sides.
`simple_splits` has the values `shuffled` and `stable` of `data.split`.
"""
