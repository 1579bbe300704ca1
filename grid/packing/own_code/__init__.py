"""Finds the user's own code that doesn't lie beside the script.

Such code is found through PYTHONPATH, an editable install or the layout of its project. It is sent
as source, like a module beside the script, and a package of the same name replaces it only if the
user has named that package, as in the header or with `--with`.

- `import_path.py` says where Python would find a module. Start there.
- `runnable.py` finds the file that `python -m NAME` would run.
- `metadata.py` supplies what `importlib.metadata` knows about the user's own projects.
- `misplaced.py` explains an import of the user's own code that Python would not find.
"""
