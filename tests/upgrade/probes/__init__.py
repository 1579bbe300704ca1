"""Scripts that describe the release which runs them, and print that as JSON.

An earlier release's Python runs them too, so they import nothing from `tests`.
"""
