"""Checks the user's task of a stored model for methods that hierfl calls by another name today."""

from __future__ import annotations

from hierfl.errors import IncompatibleReleaseError

_RENAMED_METHODS = {
    "_predict": "_predict_next_tokens",
    "_unit": "_get_target_scale",
    "_weights": "_compute_class_weights",
}
"""Today's private methods of the built-in tasks, by their names in `_RELEASES`."""

_RELEASES = ("0.1.0", "0.2.0")
"""The releases that called these methods. In code for later ones, the names are the user's own."""


def refuse_renamed_overrides(task: type, release: str, source: str) -> None:
    """Refuse a task whose override would be ignored, so that its model would give other answers.

    Args:
        task: the class of the model's task.
        release: the release that trained the model.
        source: the model's folder, for the error.

    Raises:
        IncompatibleReleaseError: if the task overrides a method only under its old name.
    """
    if release not in _RELEASES:
        return
    for name, present_name in _RENAMED_METHODS.items():
        # An override that has both names has been mended.
        owners = [base for base in task.__mro__ if {name, present_name} & vars(base).keys()]
        if hasattr(task, present_name) and present_name not in vars(owners[0]):
            raise IncompatibleReleaseError(
                source,
                f"has a task of hierfl {release} that overrides {name}, which is not called today",
                f"Rename the method to {present_name} in {owners[0].__module__}.py, and give it "
                "the arguments of that method.",
            )
