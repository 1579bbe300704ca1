from cli import parameters


def run_command(function: parameters.Function, *words: str) -> None:
    """Run a command with these words, and let its exceptions through, which `main` doesn't."""
    values = parameters.read(function, words, verbatim=False)
    assert values is not None
    parameters.call(function, values, words)
