"""The keys of a topology that have another name today, or that no longer exist."""

from __future__ import annotations

from hierfl.raw_config import RawConfig, get_dotted_value

RENAMED_KEYS = {
    "algorithm.rates": "algorithm.lr_factors",
    "data.damaged": "data.max_damaged_share",
    "data.dataset.sound.rules": "data.dataset.sound.padding",
    "data.most_examples": "data.max_examples",
    "faults.shout": "faults.scaled_sign_flip",
    "privacy.rate": "privacy.sample_rate",
    "reach": "allowed_edges",
}
"""Today's key by the key of formats up to 8. Both keys are in the same section."""

RENAMED_VALUES = {
    "data.dataset.csv.rules": {"0.3.0": "basic", "current": "full"},
    "data.dataset.sound.padding": {"0.3.0": "zeros", "current": "background"},
}
"""Today's values of a key, by the values of formats up to 8."""

REMOVED_KEYS = (
    "algorithm.decay_rule",
    "algorithm.region_rule",
    "algorithm.zeros",
    "data.short_test_batch",
    "loss.normalize",
    "personal_buffers",
)
"""The keys of formats up to 8 that kept a former way to train. A run goes on without them."""


def rename_former_keys(tree: RawConfig) -> None:
    """Give a raw configuration today's keys and values in place of those of formats up to 8.

    >>> tree = {"privacy": {"rate": 0.1}, "algorithm": {"zeros": "plus"}}
    >>> rename_former_keys(tree)
    >>> tree
    {'privacy': {'sample_rate': 0.1}, 'algorithm': {}}
    """
    for former_key, key in RENAMED_KEYS.items():
        section, former_name = _find_section(tree, former_key)
        if former_name in section:
            section.setdefault(key.rpartition(".")[2], section.pop(former_name))
    for key, values in RENAMED_VALUES.items():
        section, name = _find_section(tree, key)
        if isinstance(value := section.get(name), str):
            section[name] = values.get(value, value)
    for key in REMOVED_KEYS:
        section, name = _find_section(tree, key)
        section.pop(name, None)


def _find_section(tree: RawConfig, key: str) -> tuple[RawConfig, str]:
    """Return the section of a dotted key, or {} if there is none, and the key's last part."""
    path, _, name = key.rpartition(".")
    section = get_dotted_value(tree, path) if path else tree
    return (section if isinstance(section, dict) else {}), name
