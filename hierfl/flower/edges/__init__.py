"""What an edge does with Flower messages: relay them, average the replies, or run a strategy."""
