"""`--verify`: results wait until machines of different owners agree on them (docs/use/verification.md).

Start with `validator.py`, which says what is checked and by whom, then `ruling.py`, which settles
differences. `verifier.py` connects them to a job's scheduler. Jobs without the option use none of
it.
"""
