"""The helpers that the benchmarks of several folders share."""
