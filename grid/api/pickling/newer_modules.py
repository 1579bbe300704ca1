"""Lists the grid's own modules that a function's pickle must not name.

From Python 3.15 on, a pickle imports each loaded submodule whose last name the function mentions
(see `lazy_imports.submodules`). A task that uses `grid` and reads `model.stored` would thus gain
the import of `grid.api.analysis.stored` in the release that added that module. It would then count
as another function after an upgrade, and start again without its checkpoint.

Every module that 0.12.0 lacked, and that a user's process can load, therefore belongs here.
`tests/upgrade/test_pickles.py` checks that.
"""

NEWER_MODULES = frozenset(
    {
        "grid.api.analysis.drawn_values",
        "grid.api.analysis.import_differences",
        "grid.api.analysis.recorded_draws",
        "grid.api.analysis.stored",
        "grid.api.as_is.import_settings",
        "grid.api.as_is.leftovers",
        "grid.api.as_is.library_settings",
        "grid.api.as_is.short_calls",
        "grid.api.commands.error_paths",
        "grid.api.commands.input_copies",
        "grid.api.commands.resumable",
        "grid.api.folders.listing_order",
        "grid.api.folders.placeholder_hooks",
        "grid.api.folders.placeholders",
        "grid.api.folders.real_paths",
        "grid.api.folders.tmpdir_results",
        "grid.api.folders.unsent_callers",
        "grid.api.folders.unsent_list",
        "grid.api.folders.unsent_stand_ins",
        "grid.api.module_lookup",
        "grid.api.pickling.class_hooks",
        "grid.api.pickling.cloudpickle_private",
        "grid.api.pickling.deferred",
        "grid.api.pickling.newer_modules",
        "grid.api.pickling.sentinels",
        "grid.api.pickling.tensor_devices",
        "grid.api.session.added_classes",
        "grid.api.settings.advice",
        "grid.api.settings.captured_objects",
        "grid.api.settings.copies",
        "grid.api.settings.imported_modules",
        "grid.api.settings.module_capture",
        "grid.api.settings.pinned",
        "grid.api.settings.reach",
        "grid.api.settings.sending",
        "grid.api.settings.values",
        "grid.api.settings.withheld",
        "grid.data.dask.overwrites",
        "grid.data.sql.language.ambiguous_spark",
        "grid.data.sql.language.clauses",
        "grid.data.sql.language.distinct_values",
        "grid.data.sql.sources.view_copies",
        "grid.data.sql.writing",
        "grid.ipc.advice",
        "grid.ipc.ambient",
        "grid.ipc.attempts",
        "grid.ipc.blame",
        "grid.ipc.decoding",
        "grid.ipc.dotenv_templates",
        "grid.ipc.exposure_flags",
        "grid.ipc.gpu_memory",
        "grid.ipc.inherited_variables",
        "grid.ipc.masking",
        "grid.ipc.mentions",
        "grid.ipc.placeholder_layout",
        "grid.ipc.ports",
        "grid.ipc.progress",
        "grid.ipc.project_listing",
        "grid.ipc.sweeps",
        "grid.ipc.terminal",
        "grid.ipc.terminal_modes",
        "grid.ipc.thread_variables",
        "grid.ipc.unsent_facts",
        "grid.platform.background",
        "grid.platform.disk_use",
        "grid.platform.gpu_trial",
        "grid.platform.holding",
        "grid.platform.placeholders",
        "grid.platform.shutdown",
        "grid.platform.termination",
        "grid.worker.child.early_imports",
        "grid.worker.child.lending",
        "grid.worker.child.placeholders",
        "grid.worker.child.program",
        "grid.worker.child.program.startup",
        "grid.worker.child.programs",
        "grid.worker.child.shell",
        "grid.worker.child.shell.calls",
        "grid.worker.child.unread_stdin",
    }
)


def is_newer(name: str) -> bool:
    """Return True if this module, or the package that holds it, is listed."""
    return name in NEWER_MODULES or name.rpartition(".")[0] in NEWER_MODULES
