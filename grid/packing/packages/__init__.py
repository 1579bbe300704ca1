"""Decides which packages a job installs, and packs those that other machines can't download.

The aim is that a job runs with the same versions as `uv run job.py` or `python job.py` would. All
of this happens on the submitting machine. Other machines never see an index's URL, a password or a
setting of uv. They get only two things:

- The *lock* lists each package with its version and the hashes of its files. A machine downloads
  these files from its own index, and rejects any file with another hash.
- A package that is not on the public index is turned into a wheel on the submitting machine, and is
  sent with the job. Examples are packages from a company's index, from Git, and from a folder.

The modules are:

- `choose.py` picks the source of a job's packages. Start there.
- `shipment.py` turns that choice into the lock and the wheels.
- `additions.py` chooses further packages for a shell that is running.
- `sources.py` reads the packages of a project.
- `conda.py` reads conda's environment files, and chooses their packages.
- `optional.py` adds the installed packages that a job is not known to need.
- `provided.py` checks that the packages provide the modules that a script imports.
- `settings.py` collects the settings of uv in a script's header and in its project.
- `resolver.py` runs uv to choose versions, and caches its answers.
- `pinned.py` holds the chosen packages, and writes the lock.
- `installed.py` reads the packages of an existing environment.
- `wheels.py` makes the wheels that are sent.
"""
