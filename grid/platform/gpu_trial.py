"""Computes one number on a GPU, for `grid doctor --gpu`. It prints each step before it takes it.

This file runs as a script in the sandbox, and needs only the standard library and NVIDIA's driver.
It calls CUDA's driver API, on which PyTorch and all other libraries build. Every function of that
API returns 0 or an error code.
"""

from __future__ import annotations

import ctypes
import os
import sys
import tempfile
from typing import Final

KERNEL: Final = b"""
.version 6.0
.target sm_50
.address_size 64
.visible .entry increment(.param .u64 target)
{
    .reg .b64 %address;
    .reg .b32 %value;
    ld.param.u64 %address, [target];
    cvta.to.global.u64 %address, %address;
    ld.global.u32 %value, [%address];
    add.s32 %value, %value, 1;
    st.global.u32 [%address], %value;
    ret;
}
"""
"""A kernel that adds 1 to a number. It is written in PTX, which the driver compiles for any GPU."""
SHARED_BYTES: Final = 1 << 20


def _step(name: str) -> None:
    print(name, flush=True)


def _compute() -> None:
    _step("load the driver")
    cuda = ctypes.CDLL("libcuda.so.1")

    def call(function: str, *arguments: object) -> None:
        if code := getattr(cuda, function)(*arguments):
            name = ctypes.c_char_p(b"error %d" % code)
            cuda.cuGetErrorName(code, ctypes.byref(name))
            raise OSError(f"{function} gives {(name.value or b'error %d' % code).decode()}")

    _step("start CUDA")
    device, context = ctypes.c_int(), ctypes.c_void_p()
    call("cuInit", 0)
    call("cuDeviceGet", ctypes.byref(device), 0)
    call("cuDevicePrimaryCtxRetain", ctypes.byref(context), device)
    call("cuCtxSetCurrent", context)

    _step("copy memory")
    address, number = ctypes.c_uint64(), ctypes.c_uint32(41)
    size = ctypes.c_size_t(ctypes.sizeof(number))
    call("cuMemAlloc_v2", ctypes.byref(address), size)
    call("cuMemcpyHtoD_v2", address, ctypes.byref(number), size)

    _step("run a kernel")
    module, kernel = ctypes.c_void_p(), ctypes.c_void_p()
    call("cuModuleLoadData", ctypes.byref(module), KERNEL)
    call("cuModuleGetFunction", ctypes.byref(kernel), module, b"increment")
    parameters = (ctypes.c_void_p * 1)(ctypes.addressof(address))
    # The launch has one block of one thread, no shared memory, and the default stream.
    call("cuLaunchKernel", kernel, 1, 1, 1, 1, 1, 1, 0, None, parameters, None)
    call("cuMemcpyDtoH_v2", ctypes.byref(number), address, size)
    if number.value != 42:
        raise OSError(f"41 + 1 gives {number.value}")


def _reserve_shared_memory() -> None:
    """Size a file in /dev/shm as NCCL does. `os.posix_fallocate` would hide a refusal."""
    _step("reserve shared memory for NCCL")
    libc = ctypes.CDLL(None, use_errno=True)
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        if libc.fallocate(file.fileno(), 0, ctypes.c_long(0), ctypes.c_long(SHARED_BYTES)):
            raise OSError(f"fallocate fails: {os.strerror(ctypes.get_errno())}")


if __name__ == "__main__":
    try:
        _compute()
        _reserve_shared_memory()
    except (OSError, AttributeError) as error:
        sys.exit(str(error))
