"""Loads a configuration from flags and variables, or shows why it is refused."""

import pytest

from rusd.config import Config, ConfigError, load
from rusd.config.validate import check_bootstrap

ADVERTISED = "--advertise-client-urls=http://localhost:2379"


def config(*args: str, **environ: str) -> Config:
    """Load with only these flags and variables."""
    return load(args, environ)


def refusal(*args: str, **environ: str) -> tuple[str, int]:
    """The line with which a new member refuses these flags and variables, and the exit code."""
    with pytest.raises(ConfigError) as caught:
        check_bootstrap(load(args, environ))
    line = str(caught.value)
    assert "\n" not in line
    return line, caught.value.exit_code
