"""Recognizes the environment variables that belong to a machine, so that no job misses them."""

import re

_AMBIENT = r"""(?x)
    # The login and the shell.
    (_|PATH|HOME|USER(NAME|PROFILE)?|LOGNAME|SHELL|SHLVL|(OLD)?PWD|E?UID|GID|GROUP|MAIL|IFS|PS\d
    |HOST(NAME|TYPE)?|(OS|MACH)TYPE|VENDOR|REMOTEHOST|ENV(?==/)|ZDOTDIR|HIST(SIZE|FILE\w*|CONTROL)
    |(BASH|ZSH|SUDO|SSH|XDG|DBUS|GPG|KRB5|MOTD|SYSTEMD|DEBIAN|WSL|XPC|HOMEBREW|NIX|DIRENV|__CF)\w*
    |TMPDIR|TE?MP(?==/)|container|COMMAND_MODE
    # The terminal and the desktop.
    |TERM(INFO\w*|CAP|_\w+)?|COLUMNS|LINES|COLORTERM|COLORFGBG|(NO|FORCE)_COLOR|CLICOLOR\w*|STY
    |LS_?COLORS|LESS(OPEN|CLOSE)?|(GIT_|MAN)?(EDITOR|PAGER)|VISUAL|BROWSER|WINDOW(ID)?|TMUX\w*
    |(WAYLAND_)?DISPLAY|XAUTHORITY|XMODIFIERS|SESSION_MANAGER|INSIDE_EMACS|MPLBACKEND
    |(DESKTOP|GNOME|KDE|GTK|GDK|QT|VTE|ITERM|KITTY|KONSOLE|WT|VSCODE|PYCHARM|JPY|JUPYTER\w*)_\w+
    # The locale, which a job is given anyway, and the network's settings.
    |LANG|LANGUAGE|LC_\w+|TZ|GRID_\w+|(?i:(https?|ftp|all|no)_proxy)
    |SSL_CERT_\w+|\w+_CA_(BUNDLE|CERTS)|GIT_SSL_CAINFO|GRPC_DEFAULT_SSL_ROOTS_FILE_PATH
    # Continuous integration.
    |CI|CONTINUOUS_INTEGRATION|BUILD_(ID|NUMBER|URL)|(CI|GITHUB|GITLAB|RUNNER|JENKINS)_\w+
    |(TRAVIS|CIRCLE|BUILDKITE)\w*|TF_BUILD
    # Python's environment, and installed software with its caches.
    |_?(PYTHON|CONDA|MAMBA|PYENV|VIRTUAL_ENV|PIP(X|ENV)?_|UV_|POETRY_|PIXI_|PYTEST_|TOX_|CE_)\w*
    |(MAN|INFO|MODULE|C|F|LIBRARY_|PKG_CONFIG_|CMAKE_PREFIX_|CLASS|GO)PATH|(DY)?LD_\w+|CC|CXX|FC
    |(C|CXX|CPP|LD)FLAGS|(LMOD|MODULES|SPACK|NVM)\w*|LOADEDMODULES|MPLCONFIGDIR|MKLROOT
    |(HF|TORCH|KERAS|JAVA|CARGO|RUSTUP|R|MPI)_HOME|(HF|HUGGINGFACE|TRANSFORMERS)\w*_CACHE
    # The machine's devices and cores, and the schedulers that assign them.
    |(CUDA|CUDNN|NVIDIA|NV|NCCL|ROCM|ROCR|HIP|OMP|KMP|MKL|OMPI|PMIX?)_\w+|\w+_(NUM|MAX\w*)_THREADS
    |(SLURMD?|SBATCH|SRUN|SALLOC|PBS|SGE|LSB|KUBERNETES)_\w+
    )="""
"""Matches "NAME=VALUE" for a variable that describes where a program runs, and not what it does.
The value matters for names such as TEMP, which may be a folder or a temperature. The pattern is
compiled at its first use, because most processes never need it.
"""


def is_ambient(name: str, value: str) -> bool:
    return bool(re.match(_AMBIENT, f"{name}={value}"))
