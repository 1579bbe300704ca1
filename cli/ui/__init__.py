"""The page of `grid ui` and `grid report`.

page/        the page itself, as files that a browser runs as they are; read index.html first
job_view.py  the JSON from which the page draws a job
report.py    the page and one job's data in a single file
"""
