"""Passes library options on to tasks if they affect results, as PyTorch's default dtype does.

Each such option is called a switch. `process.py` treats all switches together as one setting. The
process that submits a function (the caller) sends this setting along with the function. The worker
that runs the function applies the setting.

Changes to most settings are detected by patching their setters. That isn't possible for switches,
because compilers such as PyTorch's recognize the setters by identity and would not recognize a
wrapper. The switches of all imported libraries are therefore read whenever the script submits
tasks.

A worker resets only the switches that it has set for a caller. Any other switch may have been set
by a package during its import. A package is imported only once, so resetting such a switch would
lose the value for good.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.pickling.pickler import can_send
from grid.api.settings.standard import Setting

Key = tuple[str, str]
"""The name of a library's module and the name of one of its switches."""

_Values: TypeAlias = dict[Key, Any]
"""The value of each switch."""


class Switch(NamedTuple):
    """A switch's default value, getter and setter. The two functions take the library's module."""

    default: Any
    get: Callable[[Any], Any]
    set: Callable[[Any, Any], Any]


def _jax(name: str, default: Any) -> Switch:
    return Switch(
        default,
        lambda jax: getattr(jax.config, name),
        lambda jax, value: jax.config.update(name, value),
    )


def _keyword(getter: str, setter: str, name: str, default: Any) -> Switch:
    return Switch(
        default,
        lambda module: getattr(module, getter)()[name],
        lambda module, value: getattr(module, setter)(**{name: value}),
    )


def _get_autocast(torch: Any) -> dict[str, str]:
    """Return the type to which PyTorch casts, for each kind of device on which it does."""
    return {
        device: str(torch.get_autocast_dtype(device)).removeprefix("torch.")
        for device in _AUTOCAST_DEVICES
        if torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
    }


def _set_autocast(torch: Any, types: dict[str, str]) -> None:
    for device in _get_autocast(torch) | types:
        torch.set_autocast_enabled(device, device in types)
        _autocast_types.setdefault(device, torch.get_autocast_dtype(device))
        dtype = getattr(torch, types[device]) if device in types else _autocast_types[device]
        torch.set_autocast_dtype(device, dtype)
    # The cache of converted weights lasts until a `with` block ends. In a worker it would grow with
    # each task's model, and would miss an optimizer's steps.
    torch.set_autocast_cache_enabled(not types)


def _get_default_device(torch: Any) -> str | None:
    """Return the device of `set_default_device` or of `with torch.device(...)`, if there is one.

    `torch.get_default_device` would start CUDA, in a script that may have no GPU.
    """
    modes = torch.overrides._get_current_function_mode_stack()
    devices = [str(mode.device) for mode in modes if type(mode).__name__ == "DeviceContext"]
    return devices[-1] if devices else None


_AUTOCAST_DEVICES: Final = "cpu", "cuda", "mps", "xpu", "hpu", "xla"
_autocast_types: dict[str, Any] = {}
"""The original type for each kind of device, which a task's own `torch.autocast` defaults to."""
_JAX: Final = {
    "jax_enable_x64": False,
    "jax_debug_nans": False,
    "jax_default_matmul_precision": None,
}
_SKLEARN: Final = {"transform_output": "default", "enable_metadata_routing": False}

KNOWN: Final = {
    "torch": {
        "default type": Switch(
            "float32",
            lambda torch: str(torch.get_default_dtype()).removeprefix("torch."),
            lambda torch, name: torch.set_default_dtype(getattr(torch, name)),
        ),
        "gradients": Switch(
            default=True,
            get=lambda torch: torch.is_grad_enabled(),
            set=lambda torch, on: torch.set_grad_enabled(on),
        ),
        "deterministic algorithms": Switch(
            0,
            lambda torch: torch.get_deterministic_debug_mode(),
            lambda torch, mode: torch.set_deterministic_debug_mode(mode),
        ),
        "matmul precision": Switch(
            "highest",
            lambda torch: torch.get_float32_matmul_precision(),
            lambda torch, name: torch.set_float32_matmul_precision(name),
        ),
        "autocast": Switch({}, _get_autocast, _set_autocast),
        "default device": Switch(
            None, _get_default_device, lambda torch, name: torch.set_default_device(name)
        ),
    },
    "jax": {name: _jax(name, default) for name, default in _JAX.items()},
    "keras": {
        "floatx": Switch(
            "float32",
            lambda keras: keras.backend.floatx(),
            lambda keras, name: keras.backend.set_floatx(name),
        )
    },
    "sklearn": {
        name: _keyword("get_config", "set_config", name, default)
        for name, default in _SKLEARN.items()
    },
    "xarray": {
        "arithmetic_join": _keyword("get_options", "set_options", "arithmetic_join", "inner"),
        "keep_attrs": _keyword("get_options", "set_options", "keep_attrs", "default"),
    },
    "rdkit.Chem": {
        "pickled properties": Switch(
            0,
            lambda chem: chem.GetDefaultPickleProperties(),
            lambda chem, flags: chem.SetDefaultPickleProperties(flags),
        )
    },
    "structlog": {
        "configuration": Switch(
            default=False,
            get=lambda structlog: structlog.is_configured() and structlog.get_config(),
            set=lambda structlog, options: (
                structlog.configure(**options) if options else structlog.reset_defaults()
            ),
        )
    },
}
_originals: _Values = {}
"""The value that each switch had in this worker before it was set for a caller."""


def any_loaded() -> bool:
    """Return whether this process has imported a library that has switches."""
    return not sys.modules.keys().isdisjoint(KNOWN)


def _read() -> _Values:
    non_defaults = {}
    for module, switches in KNOWN.items():
        for name, switch in switches.items() if module in sys.modules else ():
            try:
                value = switch.get(sys.modules[module])
            # The library's import hasn't finished, or this version lacks the switch. PyTorch
            # refuses to give the matmul precision after an assignment to `fp32_precision`, which
            # `attributes.py` sends.
            except (AttributeError, KeyError, RuntimeError):
                continue
            if value != switch.default:
                non_defaults[module, name] = value
    return non_defaults


def _apply(values: _Values) -> None:
    to_restore = {key: _originals.pop(key) for key in list(_originals) if key not in values}
    for key, value in (to_restore | values).items():
        library = importlib.import_module(key[0])
        switch = KNOWN[key[0]][key[1]]
        if key in values:
            _originals.setdefault(key, switch.get(library))
        switch.set(library, value)


def _pack(values: _Values, _base: Any) -> list[tuple[Key, Any]]:
    return [
        (key, value)
        for key, value in values.items()
        # `can_send` completes this warning with "can't be sent" and the error.
        if can_send(value, f"tasks run without {key[0]}'s {key[1]}, which")
    ]


SWITCHES: Final = Setting(_read, _apply, pack=_pack, unpack=lambda packed, _: dict(packed))
