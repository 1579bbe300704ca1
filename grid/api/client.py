"""Keeps the names of the control socket's client importable where release 871222d had them."""

from grid.ipc.control_client import Client, ConnectionLost, ControlError, NoPeer

__all__ = ["Client", "ConnectionLost", "ControlError", "NoPeer"]
