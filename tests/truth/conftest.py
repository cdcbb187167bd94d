# The search for doctests would import its module, and so fix the secrets of all other tests.
collect_ignore = ["seeded_processes"]
# torchmetrics imports torchvision, which takes seconds and may need `configure_torch` first.
collect_ignore.append("own_metrics.py")
