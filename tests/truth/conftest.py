# The search for doctests would import its module, and so fix the secrets of all other tests.
collect_ignore = ["seeded_processes"]
