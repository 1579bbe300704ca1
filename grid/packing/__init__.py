"""Collects everything that a script or a notebook needs in order to run on other machines.

Packing produces a tarball of the user's modules and of the files that they mention, a lock file
that pins the packages to install, and bundles of the input files. `grid submit` packs a script in
the command's own process. For a process that calls `grid.connect()`, such as a notebook, the peer
(this machine's daemon) does the packing.

- `pack.py` packs a script, and calls most of the other modules. Start there.
- `notebook.py` packs a connected process, and `commands/` packs a batch job.
- `in_place/` packs a job that works in a folder which the machines share.
- `submission.py` defines the result, and `checks.py` warns of what the job will not get.
- `prepared.py` defines a job whose packages are known, but not yet its files.
- `job_options.py` combines the options of the command line, the header and the project.
- `project_settings.py` reads the project's, and keeps them from reaching beyond it.
- `variables.py` gives a job its user's environment variables, and `dotenvs.py` those of a `.env`.
- `job_code.py` reads the texts in which a job may name a variable, a program or a package.
- `own_python.py` decides whether a job runs a program of the user's Python environment.
- `stdin.py` decides whether a Python job reads its stdin.
- `imports.py` finds the local modules that a script imports, and the foreign ones.
- `source_file.py` analyses one Python file, and remembers the result.
- `cells.py` reads the code of a notebook that is submitted like a script.
- `own_code/` finds the user's modules that don't lie beside the script, and the module of `-m`.
- `job_path.py` adds the files to the tarball by which a job's processes find those modules.
- `path_literals.py` finds the strings in a module that may be paths.
- `auto_files.py` turns those strings into the files to send.
- `whole_project.py` adds the rest of the project for `--as-is`.
- `editable.py` makes a shell import the project from its own folder, through `editable_hook.py`.
- `dotfiles.py` chooses the project's settings, and `credentials.py` withholds files with secrets.
- `named_folders.py` adds the dotfiles of the folders that the user has named.
- `libraries.py` finds the shared libraries that compiled files need.
- `downloads.py` remembers which files are earlier jobs' results, which `unsent.py` sends again.
- `inputs.py` finds the files that the user named with `--file`.
- `databases.py` makes consistent copies of the SQLite databases among a job's files.
- `staging.py` copies the input files into packs, whose borders `borders.py` chooses.
- `hash_cache.py` remembers the hashes of files, so that unchanged ones are not read again.
- `versions.py` identifies the contents of the user's files, for the comparison at the download.
- `appended_rows.py` finds the rows that a job has appended to a file.
- `models/` downloads the models that the user named with `--file hf://ORG/MODEL`.
- `typed_paths.py` resolves the links by which a typed path leads into the working folder.
- `file_servers.py` finds out whether a named path lies on a dead mount.
- `named_paths.py` tells the job which of the paths that it names exist outside its folder.
- `without.py` interprets the absences that the user has declared as meant.
- `unsent.py` lists the files that stay on the user's machine, for their placeholders.
- `checkout.py` records the commit and the changes of the user's Git repository.
- `shared_links.py` keeps the links that lead into folders which members share.
- `sent_line.py` tells the user what is sent, and `dry_run.py` lists each file with its reason.
- `implied.py` adds the packages that `grid.sql` needs.
- `project.py` finds the script's project and the user's environments.
- `packages/` chooses the job's packages, and packs those that other machines can't download.
- `terms.py` names the types that these modules share.
- `tarball.py` writes the tarball.
- `locale.py` records the user's language, time zone and umask.
"""
