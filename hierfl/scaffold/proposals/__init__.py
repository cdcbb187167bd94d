"""The heuristics by which `hierfl init` proposes settings for tables and sound."""
