"""The commands with which the owners of machines share them.

- `settings.py` has `grid set`, which changes what this machine offers.
- `usage.py` has `grid usage`, which shows who has given and used how much.
"""
