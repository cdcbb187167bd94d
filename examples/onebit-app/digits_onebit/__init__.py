"""FedAvg on scikit-learn's digits, compressed in both directions."""
