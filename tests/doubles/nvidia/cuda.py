"""Uses the stand-in's GPUs, as a library such as PyTorch would. Jobs import a copy of this file."""

import ctypes


def _call(function, *arguments):
    if code := getattr(ctypes.CDLL("libcuda.so.1"), function)(*arguments):
        raise RuntimeError(f"{function} gives CUDA error {code}")


def is_available():
    """Return True if this process has a GPU. As in PyTorch, this starts CUDA but no context."""
    return ctypes.CDLL("libcuda.so.1").cuInit(0) == 0


def allocate(gib=0.0):
    """Get a context and memory on the first visible GPU, and return its number in nvidia-smi."""
    _call("cuInit", 0)
    _call("cuDevicePrimaryCtxRetain", ctypes.byref(ctypes.c_void_p()), 0)
    _call("cuMemAlloc_v2", ctypes.byref(ctypes.c_uint64()), ctypes.c_size_t(int(gib * (1 << 30))))
    return ctypes.CDLL("libcuda.so.1").stand_in_card()


def compute(gib=0.0):
    """Do what `allocate` does, and count as computing until this process exits."""
    card = allocate(gib)
    _call("cuLaunchKernel", None, 1, 1, 1, 1, 1, 1, 0, None, None, None)
    return card
