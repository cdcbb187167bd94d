"""Federations of Flower scripts, which have no topology: anyone who connects takes part."""
