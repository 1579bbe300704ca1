"""Errors that both the peer and users' processes raise."""


class PackError(Exception):
    """A script can't be run as it is: `message` says what is wrong, `hint` what to do."""

    code = "pack"

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
