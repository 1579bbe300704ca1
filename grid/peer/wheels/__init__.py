"""Lets a machine without a package index get its wheels from other members.

A job's lock pins each package to a version and to the hashes of its files. A machine normally
installs these from its own index. If that fails, the machine asks other members for the wheels that
fit its Python and platform, which may differ from theirs. A member downloads the original files
from its own index, and stores them as blobs. The asking machine fetches the blobs and checks them
against the lock, so it doesn't have to trust the member.

- `exchange.py` connects these parts to the peer. Start there.
- `borrower.py` decides when to ask, asks, and checks what arrives.
- `supplier.py` answers, and decides what may be downloaded.
- `cache.py` remembers which blobs are wheels.
- `index.py` finds and downloads a wheel on this machine's index, with the settings and credentials
  that `settings.py` reads.
- `own_package.py` handles msgspec, which a job needs although its lock doesn't list it.
"""
