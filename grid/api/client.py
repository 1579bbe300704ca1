"""Re-exports the client with which programs send commands to this machine's peer.

The client is defined in `grid.ipc.control_client`. Programs written for release 0.1.0 import it
from this module, so these names must stay.
"""

from grid.ipc.control_client import Client, ConnectionLost, ControlError, NoPeer

__all__ = ["Client", "ConnectionLost", "ControlError", "NoPeer"]
