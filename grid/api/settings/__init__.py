"""Settings that a script changes and its tasks rely on without naming them.

Environment variables, the locale, logging, the options of numpy, attributes of imported modules:
a worker is given what the script's process has. `process.py` notices changes and applies them,
`standard.py` lists the settings of the operating system and of Python, `libraries.py` and
`switches.py` those of well-known packages.
`modules.py` does the same for the script's own modules.
"""
