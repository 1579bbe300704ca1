"""Answers the commands that this machine's user sends over the control socket."""
