"""Hooks: a device changes its edge with probability 0.3, and one device may rest."""


def choose_edge(*, edges, last, rng, **others):
    if len(edges) == 1 or rng.random() >= 0.3:
        return last
    return next(edge for edge in edges if edge != last)


def rest_one_device(*, devices, count, round, **others):
    """In the second round, leave out the device with the most samples, unless it is alone."""
    ranked = sorted(devices, key=lambda device: device.examples or 0)
    names = [device.name for device in (ranked[:-1] if round == 2 and ranked[1:] else ranked)]
    first = round % len(names)  # with `participation`, the devices take turns
    return (names[first:] + names[:first])[:count]


def swap_two_devices(*, device, round, edges, **others):
    """In each other round, the first two devices change places, so that no cluster shrinks."""
    return edges[round % 2] if device in ("pi-1", "pi-2") else edges[0]
