"""Recognizes the environment variables that belong to a machine, so that no job misses them.

Both patterns match "NAME=VALUE", because the value matters for a name such as TEMP, which may be a
folder or a temperature. They are compiled at their first use, which most processes never reach.
"""

import re

_AMBIENT = r"""(?x)
    # The login and the shell.
    (_|__\w+|PATH|HOME|USER(NAME|PROFILE)?|LOGNAME|SHELL(_SESSION\w+)?|SHLVL|(OLD)?PWD|E?UID|GID|IFS
    |PS\d|PROMPT_COMMAND|HOST(NAME|TYPE)|(OS|MACH)TYPE|REMOTEHOST|ZDOTDIR|HIST(SIZE|FILE\w*|CONTROL)
    |(BASH(?!_FUNC_)|ZSH|SUDO|SSH|XDG|DBUS|GPG|MOTD|SYSTEMD|DEBIAN|WSL2?|XPC|HOMEBREW|NIX|DIRENV)
    (_\w+)?|(BASH|SHELL)OPTS|WSLENV|KRB5\w+|_OLD_VIRTUAL\w+|_CE_\w+
    |TMPDIR|container|COMMAND_MODE|SECURITYSESSIONID|LaunchInstanceID|MAIL(TO|FROM)
    |INVOCATION_ID|JOURNAL_STREAM|MANAGERPID\w*|MEMORY_PRESSURE_\w+|DEBUGINFOD_\w+|\w*ASKPASS\w*
    |BASH_FUNC_(_\w*|module|ml|switchml|scl|which|conda|mamba|spack|nvm)\W*|which_declare
    # The terminal, the desktop and the editor.
    |TERM(INFO\w*|CAP|_PROGRAM\w*|_SESSION_ID)?|COLUMNS|LINES|COLORTERM|COLORFGBG|(NO|FORCE)_COLOR
    |CLICOLOR\w*|STY|LS_?COLORS|LESS(OPEN|CLOSE)?|(GIT_|MAN)?(EDITOR|PAGER)|VISUAL|BROWSER
    |WINDOW(ID|PATH)|(TMUX|ZELLIJ)\w*|(WAYLAND_)?DISPLAY|XAUTHORITY|XMODIFIERS|SESSION_MANAGER
    |INSIDE_EMACS|MPLBACKEND|GDMSESSION|DESKTOP_(SESSION|STARTUP_ID)|\w+_DESKTOP|PAPERSIZE
    |(GNOME|KDE|GTK|GDK|GIO|GJS|GSM|GSETTINGS|IM_CONFIG|CLUTTER|XCURSOR|QT|VTE|ITERM|KITTY|KONSOLE
    |ALACRITTY|WEZTERM|GHOSTTY|STARSHIP|VSCODE|ELECTRON|PYDEVD|PYCHARM|JPY|JUPYTER\w*)_\w+
    |WT_(SESSION|PROFILE_ID)|PULSE_(SERVER|COOKIE)|(BUNDLED_)?DEBUGPY_\w+
    # The locale, which a job is given anyway, and the network's settings.
    |LANG|LANGUAGE|LC_\w+|TZ|(?i:(https?|ftp|all|no)_proxy)
    |SSL_CERT_\w+|\w+_CA_(BUNDLE|CERTS)|GIT_SSL_CAINFO|GRPC_DEFAULT_SSL_ROOTS_FILE_PATH
    |HF_(HUB|XET)_(?!TOKEN)\w+|HF_ENDPOINT
    # The grid's own.
    |GRID_(AS_IS|ATTEMPT|CHECK_CHANGES|CONDA_PYTHON|FORCE_FALLBACKS|GIT|GUARDS|HOME|IN_PROCESS
    |DOTENV(S|_\w*)|PATH
    |JOB_(EXIT_STATUS|ID|NAME|STATE|SUMMARY)|LIBPQ|OFFLINE_SHELL|OUTDATED_VIEWS|PROGRESS|SANDBOX
    |S3_(ENDPOINT|REGION)|SCHEDULER|SHARE|SHELL_(CALLS|FOLDER|PLACE|SCHEDULER)|SLOTS
    |SQL_PARTITIONS|UMASK|UV)
    # Continuous integration.
    |CONTINUOUS_INTEGRATION|TF_BUILD|CIRCLECI
    |(GITHUB|GITLAB|JENKINS|TRAVIS|BUILDKITE)(?!_\w*TOKEN)(_\w+)?
    # Python's environment, and installed software with its caches.
    |_?(PYTHON|CONDA|MAMBA|PYENV|VIRTUAL_ENV|PIP(X|ENV)?_|UV_|POETRY_|PIXI_|PYTEST_|TOX_)\w*|UV
    |(MAN|INFO|MODULE|C|F|LIBRARY_|PKG_CONFIG_|CMAKE_PREFIX_|CLASS|GO)PATH|(DY)?LD_\w+
    |(LMOD|MODULES|SPACK|NVM)_\w+|MODULESHOME|LOADEDMODULES|MPLCONFIGDIR|MKLROOT
    |(HF|TORCH|KERAS|JAVA|CARGO|RUSTUP|R|MPI)_HOME|(HF|HUGGINGFACE|TRANSFORMERS)\w*_CACHE
    |\w+(?==.*[-_]conda[-_](linux|cos))|XML_CATALOG_FILES|MAKE(FLAGS|LEVEL)|MFLAGS|MAKE_TERM(OUT|ERR)
    # The machine's devices and cores, and the schedulers that assign them.
    |(CUDA|CUDNN|NVIDIA|NCCL|ROCM|ROCR|HIP|HSA|OMP|KMP|MKL|OMPI|PMIX?|LIBGL|MESA)_\w+
    |\w+_(NUM|MAX\w*)_THREADS|\w+_VISIBLE_DEVICES|JAX_PLATFORM(S|_NAME)|PJRT_DEVICE|DRI_PRIME
    |PYOPENCL_CTX|ONEAPI_DEVICE_SELECTOR|ZE_AFFINITY_MASK|GPU_DEVICE_ORDINAL|MUJOCO_GL
    |(OPENBLAS|NVPL|BLIS|VECLIB)_\w+|ATEN_CPU_CAPABILITY|NPY_(EN|DIS)ABLE_CPU_FEATURES
    |PYOPENGL_PLATFORM|ACCELERATE_USE_(CPU|MPS_DEVICE|XPU)|NUMBA_DISABLE_CUDA
    |(SLURMD?|SBATCH|SRUN|SALLOC|PBS|SGE|LSB|KUBERNETES)_\w+
    )=|(ENV|TE?MP|MAIL)=/"""
"""Matches a variable that describes where a program runs, and not what it does."""
_AMBIGUOUS = r"""(?x)
    (GROUP|HOST|NAME|VENDOR|WINDOW|CI|BUILD_(ID|NUMBER|URL)|CC|CXX|FC|(C|CXX|CPP|LD)FLAGS
    |(CI|CIRCLE|RUNNER|TERM|DESKTOP|WT|CE|NV)?_\w+|\w*(PID|_PANE|_WINDOW_ID|SESSION(_ID)?))="""
"""Matches a variable that some machines or terminals set, but whose name users choose too."""


def is_ambient(name: str, value: str) -> bool:
    return bool(re.match(_AMBIENT, f"{name}={value}"))


def may_be_ambient(name: str, value: str) -> bool:
    return bool(re.match(_AMBIGUOUS, f"{name}={value}")) or is_ambient(name, value)
