"""A logistic regression as two arrays, and the data."""

import numpy as np
from sklearn.datasets import load_digits
from sklearn.linear_model import LogisticRegression


def load_data(partition_id: int, num_partitions: int):
    """Return this partition's digits: training images and labels, then test images and labels."""
    images, labels = load_digits(return_X_y=True)
    mine = slice(partition_id, None, num_partitions)
    images, labels = images[mine] / 16, labels[mine]
    held = len(labels) // 5
    return images[held:], labels[held:], images[:held], labels[:held]


def create_model(local_epochs: int):
    """Return the model with its parameters at 0."""
    model = LogisticRegression(max_iter=local_epochs, warm_start=True)
    model.classes_ = np.arange(10)
    set_model_params(model, [np.zeros((10, 64)), np.zeros(10)])
    return model


def get_model_params(model):
    """Return the model's parameters."""
    return [model.coef_, model.intercept_]


def set_model_params(model, params):
    """Set the model's parameters."""
    model.coef_, model.intercept_ = (np.array(parameter) for parameter in params)
    return model
