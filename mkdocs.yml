# The manual as a site: `uv run mkdocs serve`. It loads nothing from other hosts.
site_name: peergrid
site_dir: dist/manual
strict: true
use_directory_urls: false  # The built pages also open from a folder, without a server.
exclude_docs: |
  *.py
  *.txt
  __pycache__/
# The design pages are for contributors, who reach them from ARCHITECTURE.md.
not_in_nav: |
  /design/
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks: [docs/mkdocs_hooks.py]
theme:
  name: readthedocs
  highlightjs: false  # It would come from another host. Pygments colours the code instead.
  navigation_depth: 2
extra_css: [media/site.css]
extra_javascript: [media/site.js]
plugins:
  - search:
      separator: '\W+'
# With these, lists, code blocks and anchors come out as on a Git host.
markdown_extensions:
  - mdx_truly_sane_lists
  - pymdownx.superfences
  - pymdownx.highlight:
      noclasses: true
  - toc:
      permalink: "#"
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

nav:
  - The first week:
      - index.md
      - start/install.md
      - start/machines.md
      - start/python.md
      - start/training.md
      - start/shell.md
      - start/sweeps.md
      - start/slurm.md
      - start/packages.md
      - start/tables.md
      - start/following.md
      - start/sharing.md
      - start/trouble.md
  - Running jobs:
      - use/jobs.md
      - use/files.md
      - use/project.md
      - use/packages.md
      - use/watching.md
      - use/shells.md
      - use/commands.md
      - use/slurm.md
      - use/queue.md
      - use/stopping.md
      - use/resuming.md
      - use/steps.md
      - use/in-place.md
      - use/workflows.md
      - use/failures.md
      - use/long-tasks.md
      - use/reuse.md
      - use/gpus.md
      - use/sharing.md
      - use/sandbox.md
      - use/verification.md
  - Writing scripts:
      - use/scripts.md
      - use/pipelines.md
      - use/actors.md
      - use/pools.md
      - use/libraries.md
      - use/from-ray.md
  - Working with data:
      - use/filesystem.md
      - use/sql.md
      - use/sql-files.md
      - use/sql-sources.md
      - use/sql-dialect.md
      - use/streams.md
  - Operating machines:
      - operate/peer.md
      - operate/adding.md
      - operate/upgrade.md
      - operate/members.md
      - operate/networks.md
      - operate/borrowed.md
  - Reference:
      - reference/troubleshooting.md
      - reference/differences.md
      - reference/details.md
      - reference/limits.md
      - reference/commands.md
      - reference/api.md
      - reference/json.md
      - reference/settings.md
      - reference/metrics.md
      - reference/home.md
      - reference/releases.md
      - reference/performance.md
      - reference/glossary.md
