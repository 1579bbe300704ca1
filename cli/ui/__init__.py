"""The page of `grid ui` and `grid report`.

page/        the page itself, as files that a browser runs as they are; read index.html first
grid_view.py the JSON from which the page lists jobs
job_view.py  the JSON from which the page draws a job
report.py    the page and one job's data in a single file
server.py    the web server on loopback
guard.py     the checks that keep other users and web sites out; read it before changing api.py
passes.py    sign-in codes, session tokens and download tokens
api.py       the operations that a browser can ask for
readers.py   the requests to the peer behind them, and their caches
"""
