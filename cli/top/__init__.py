"""The interactive view of `grid top`. Only that command imports Textual.

- `command.py` is the command, which prints the tables once if there is no terminal.
- `app.py` starts the view, and `top.tcss` lays it out in the terminal's own colours.
- `overview.py` is the first screen, and `details.py` has those for one machine, job or task.
- `page.py` has what all screens share: polling the peer, and running commands.
- `dialogs.py` has the help, and the question before a command.
- `widgets.py` has the scrolling table. `job_rows.py` defines its columns for jobs, `rows.py` those
  for tasks and machines, and `history.py` its graphs.
"""
