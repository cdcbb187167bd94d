"""Imitates GPUs on the CPU: their rules hold, and the copies that would wait for them are counted.

A tensor's memory is marked with its GPU, and each call of PyTorch is checked against these marks.
This shows nothing of speed, rounding or missing kernels, nor of what autograd does in C++.
"""

from __future__ import annotations

import threading
from collections import Counter
from contextlib import ExitStack, contextmanager
from unittest.mock import patch
from weakref import WeakKeyDictionary

import torch
from torch._C import _functorch as functorch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

GPU = torch.device("mps", 0)
SECOND_GPU = torch.device("mps", 1)
HOST = torch.device("cpu")

MOVES = {"to", "cpu", "type_as"}
READS = {"item", "tolist", "numpy", "__bool__", "__float__", "__int__", "__index__"}
READS |= {"equal", "allclose"}
TAKE_ANY_DEVICES = {"__set__", "_has_compatible_shallow_copy_type", "_parse_to"}
TAKE_ANY_DEVICES |= {"view_as", "expand_as", "reshape_as"}
TAKE_HOST_LENGTHS = {"_pack_padded_sequence", "_pad_packed_sequence"}
RECURRENT_LAYERS = {"lstm", "gru", "rnn_tanh", "rnn_relu"}


class ImitatedGpus:
    """The GPUs of `imitate_gpus`."""

    def __init__(self, has_float64):
        self.is_active = True
        self._has_float64 = has_float64
        self._devices = WeakKeyDictionary()  # by storage
        self._local = threading.local()

    @property
    def copies(self):
        """The blocking copies that this thread has made, for each GPU."""
        return vars(self._local).setdefault("copies", Counter())

    def count_copies(self):
        """Return the number of `copies` for all GPUs together."""
        return self.copies.total()

    def call(self, function, arguments, options):
        """Call a function of PyTorch as if the marked tensors were on their GPUs."""
        name = getattr(function, "__name__", "")
        if name == "__get__":
            return self._read_attribute(function, arguments[0])
        if name in MOVES:
            return self._move(name, *arguments, **options)
        if name in TAKE_ANY_DEVICES:
            return function(*arguments, **options)
        tensors = [*filter(torch.is_tensor, tree_leaves((arguments, options)))]
        if options.get("device") is not None:
            return self._create(function, arguments, options)
        if all(self._locate(tensor) == HOST for tensor in tensors):
            return function(*arguments, **options)
        if name == "copy_":
            self._count_copy(*map(self._locate, tensors))
            return function(*arguments, **options)
        device = self._find_common_device(name, tensors)
        if name == "__array__" or (name == "numpy" and not options.get("force")):
            raise TypeError(f"can't convert {device} device type tensor to numpy")
        if name in READS:
            self._count_copy(device, HOST)
        result = function(*arguments, **options)
        # A packed sequence has its sizes on the host.
        self._mark(result[0] if name in TAKE_HOST_LENGTHS else result, device)
        return result

    def _read_attribute(self, getter, tensor):
        device = self._locate(tensor)
        name = getattr(getter.__self__, "__name__", "")
        if device != HOST and name in ("device", "is_cpu"):
            return {"device": device, "is_cpu": False}[name]
        value = getter(tensor)
        if device != HOST and name == "grad":  # autograd has made it unseen
            self._mark(value, device)
        return value

    def _move(self, name, tensor, *arguments, copy=False, **options):
        source = self._locate(tensor)
        target = HOST if name == "cpu" else source
        dtype = tensor.dtype
        for argument in (*arguments, *options.values()):
            if torch.is_tensor(argument):
                target = self._locate(argument)
                dtype = argument.dtype
            elif isinstance(argument, str | torch.device):
                target = _resolve_device(argument)
            elif isinstance(argument, torch.dtype):
                dtype = argument
        if source == target == HOST or target.type == "meta":
            moved = getattr(tensor, name)
            return moved(*arguments, **options, **({"copy": True} if copy else {}))
        self._count_copy(source, target)
        layout = options.get("memory_format", torch.preserve_format)
        result = tensor.to(dtype, copy=copy or source != target, memory_format=layout)
        return self._mark(result, target)

    def _create(self, function, arguments, options):
        """Call a function with the argument `device`, such as `torch.zeros` or `torch.tensor`."""
        target = _resolve_device(options["device"])
        if target.type == "meta":
            return function(*arguments, **options)
        result = function(*arguments, **options | {"device": HOST})
        if function.__name__ in ("tensor", "as_tensor", "asarray", "new_tensor"):
            return self._move("to", result, target)
        return self._mark(result, target)

    def _find_common_device(self, name, tensors):
        """Return the GPU of a call; raise RuntimeError if it has tensors that are elsewhere."""
        if name in ("__getitem__", "__setitem__") and self._locate(tensors[0]) != HOST:
            for other in tensors[1:]:  # PyTorch copies indices and values from the host
                self._count_copy(self._locate(other), self._locate(tensors[0]))
            return self._locate(tensors[0])
        if name in TAKE_HOST_LENGTHS or (name in RECURRENT_LAYERS and tensors[0].ndim == 2):
            lengths = tensors.pop(1)
            if self._locate(lengths) != HOST:
                raise RuntimeError(f"{name}: the lengths should be a CPU tensor")
        # A scalar on the host goes with any device.
        devices = {
            self._locate(tensor)
            for tensor in tensors
            if tensor.ndim or self._locate(tensor) != HOST
        }
        if len(devices) > 1:
            names = " and ".join(sorted(map(str, devices)))
            raise RuntimeError(f"{name}: expected all tensors on the same device, found {names}")
        return devices.pop()

    def _count_copy(self, source, target):
        if source != target:
            self.copies.update({source, target} - {HOST})

    def _locate(self, tensor):
        storage = _find_storage(tensor)
        return HOST if storage is None else self._devices.get(storage, HOST)

    def _mark(self, result, device):
        for tensor in filter(torch.is_tensor, tree_leaves(result)) if device != HOST else ():
            if tensor.dtype == torch.float64 and not self._has_float64:
                raise TypeError("the GPU has no float64")
            self._devices[_find_storage(tensor)] = device
        return result


class _CheckedCalls(TorchFunctionMode):
    def __init__(self, gpus):
        super().__init__()
        self._gpus = gpus

    def __torch_function__(self, function, types, arguments=(), options=None):
        if not self._gpus.is_active:  # in a thread that has outlived the imitation
            return function(*arguments, **options or {})
        return self._gpus.call(function, arguments, options or {})


def _resolve_device(name):
    device = torch.device(name)
    return GPU if device == torch.device("mps") else device


def _find_storage(tensor):
    while functorch.is_functorch_wrapped_tensor(tensor):
        tensor = functorch.get_unwrapped(tensor)
    if tensor.layout != torch.strided or torch.nn.parameter.is_lazy(tensor):
        return None
    return tensor.untyped_storage()


@contextmanager
def imitate_gpus(has_float64=False):
    """Within the block, and in the threads that it starts, `mps` and `mps:1` are GPUs.

    They refuse tensors of different devices in one call, NumPy and, as Apple's do, float64.

    Yields:
        The `ImitatedGpus`. Afterwards, their tensors are ordinary ones of the CPU.
    """
    # An optimizer imports it at its first step, which takes much longer if each call is checked.
    import torch._dynamo

    from hierfl.optim import tensor_bits

    gpus = ImitatedGpus(has_float64)
    start = threading.Thread.start

    def start_checked(thread):  # a mode holds only in the thread that has entered it
        run = thread.run

        def run_checked():
            with _CheckedCalls(gpus):
                run()

        thread.run = run_checked
        start(thread)

    with ExitStack() as stack:
        stack.callback(tensor_bits._get_signs_by_byte.cache_clear)  # it has a tensor for each GPU
        stack.callback(setattr, gpus, "is_active", False)
        stack.enter_context(patch.object(threading.Thread, "start", start_checked))
        stack.enter_context(patch.object(torch.backends.mps, "is_available", lambda: True))
        for name in ("get_rng_state", "set_rng_state", "manual_seed"):
            stack.enter_context(patch.object(torch.mps, name, lambda *_: None))
        stack.enter_context(_CheckedCalls(gpus))
        yield gpus
