"""Builds a covering array: few cases, in which each pair of values of two features occurs.

The construction is greedy, as in AETG (Cohen et al., 1997): of some random cases, the one with the
most pairs that are not covered yet is added.
"""

from __future__ import annotations

import random
from itertools import combinations

from tests.truth.features import FEATURES, REFUSED, Case, Pair, fits_case, needs_processes

SEED = 1

OWN_DATA = {"partition": "own"}

CANDIDATES = 10
"""The number of random cases of which the best is added."""


def build_covering_array(seed: int = SEED) -> list[Case]:
    """Return cases that have all pairs except the refused ones; those with processes are last.

    Pairs that need no processes are all in cases without processes, which are faster. Pairs without
    a partition are all in cases with own data, since some features do less with a shared data set.
    """
    rng = random.Random(seed)
    choices = [(name, value) for name, feature in FEATURES.items() for value in feature.values]
    pairs = {frozenset(two) for two in combinations(choices, 2) if two[0][0] != two[1][0]}
    pairs -= REFUSED.keys()
    narrow = {name: "off" for name, feature in FEATURES.items() if feature.is_narrow}
    broad_pairs = {pair for pair in pairs if narrow.keys().isdisjoint(dict(pair))}
    cases = _cover_in_stages(broad_pairs, rng, narrow)
    for name in narrow:
        own_pairs = {pair for pair in pairs if (name, "on") in pair}
        cases = _cover_in_stages(own_pairs, rng, narrow | {name: "on"}) + cases
    return sorted(cases, key=needs_processes)


def _cover_in_stages(pairs: set[Pair], rng: random.Random, fixed: Case) -> list[Case]:
    slow_pairs = {pair for pair in pairs if needs_processes(pair)}
    own_pairs = {pair for pair in pairs if "partition" not in dict(pair)}
    shared_pairs = {pair for pair in pairs - own_pairs if pair.isdisjoint(OWN_DATA.items())}
    # A case without processes has the plain value of each feature that needs them.
    own = _cover(own_pairs - slow_pairs, False, rng, fixed | OWN_DATA)
    slow_own = _cover(own_pairs & slow_pairs, True, rng, fixed | OWN_DATA)
    shared = _cover(shared_pairs - slow_pairs, False, rng, fixed)
    slow_shared = _cover(shared_pairs & slow_pairs, True, rng, fixed)
    return [*shared, *own, *slow_own, *slow_shared]


def list_pairs(case: Case) -> set[Pair]:
    """Return the pairs of values in a case."""
    return {frozenset(two) for two in combinations(case.items(), 2)}


def _cover(pairs: set[Pair], allows_processes: bool, rng: random.Random, fixed: Case) -> list[Case]:
    cases = []
    uncovered = set(pairs)
    while uncovered:
        first_pairs = rng.choices(sorted(uncovered, key=sorted), k=CANDIDATES)
        candidates = []
        for pair in first_pairs:
            case = _complete_case(dict(sorted(pair)) | fixed, uncovered, allows_processes, rng)
            assert case, f"each case with {sorted(pair)} has a refused pair: add it to REFUSED"
            candidates.append(case)
        best = max(candidates, key=lambda case: len(list_pairs(case) & uncovered))
        uncovered -= list_pairs(best)
        cases.append({name: best[name] for name in FEATURES})
    return cases


def _complete_case(
    partial: Case, uncovered: set[Pair], allows_processes: bool, rng: random.Random
) -> Case | None:
    """Return the case with a value for each feature and no refused pair; None if there is none."""
    options = {}
    for name, feature in FEATURES.items():
        if name not in partial:
            is_plain = feature.needs_processes and not allows_processes
            allowed = [feature.plain_value] if is_plain else feature.values
            options[name] = [value for value in allowed if fits_case(name, value, partial)]
    if not options:
        return partial
    if not all(options.values()):
        return None
    name = rng.choice([*options])

    def count_new_pairs(value: str) -> int:
        return sum(frozenset({(name, value), choice}) in uncovered for choice in partial.items())

    values = rng.sample(options[name], len(options[name]))
    for value in sorted(values, key=count_new_pairs, reverse=True):
        if case := _complete_case(partial | {name: value}, uncovered, allows_processes, rng):
            return case
    return None
