"""`cloud.strategy`: a Flower strategy aggregates the models of edges that vote."""
