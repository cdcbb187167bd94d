"""Edges that a Flower app does not notice: the server addresses devices, and edges relay."""
