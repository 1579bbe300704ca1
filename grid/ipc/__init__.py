"""The messages and formats that the peer shares with users' processes and the command line."""
