"""A Promela model of the protocol of branches (`branches.pml`), and its check (`spin.py`)."""
