"""witness: a Flower app."""
