"""The interactive view of `grid top`. Only that command imports Textual.

- `command.py` is the command, which prints the tables once if there is no terminal.
- `app.py` starts the view, and `top.tcss` lays it out in the terminal's own colours.
- `overview.py` is the first screen, and `details.py` has those for one machine, job or task.
- `page.py` has what all screens share: polling the peer, and running commands.
- `widgets.py` has the scrolling table. `rows.py` defines its columns, and `history.py` its graphs.
"""
