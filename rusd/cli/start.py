"""Starts a member from command-line flags."""

import gc
import os
import sys
from collections.abc import Sequence
from typing import NoReturn

from rusd.config import Config, ConfigError, load
from rusd.config.validate import check_bootstrap


def start(args: Sequence[str]) -> NoReturn:
    """Runs a member, and ends the process with it."""
    try:
        _run(args)
    except ConfigError as error:
        refuse(error)


def refuse(error: ConfigError) -> NoReturn:
    """Ends the process with one line that says why."""
    text = str(error).replace("\n", "\\n")
    print(f"rusd: {text}", file=sys.stderr)
    raise SystemExit(error.exit_code)


def _run(args: Sequence[str]) -> NoReturn:
    """Ends the process when the member has ended. Raises ConfigError."""
    config = load(args, os.environ)
    if not config.uses_discovery and not _has_data(config):
        check_bootstrap(config)
    if config.uses_tls:
        from rusd.tls.config import check  # here, because it is slow to import

        check(config)
    # Imported objects are never freed; checking them took the collector a tenth of the start.
    gc.disable()
    # Imported after the checks, so that errors are quick.
    from rusd.auth.token_provider import provider

    provider(config.auth_token, config.auth_token_ttl)
    from rusd.runtime.signals import end
    from rusd.server.run import run

    gc.freeze()
    gc.enable()
    end(run(config, lambda: _greet(config)))


def _greet(config: Config) -> None:
    """Shows the first command, and the console, to a person at a terminal."""
    url = config.listen_client_urls[0]
    if config.log_format == "json" or url.is_secure or not sys.stderr.isatty():
        return
    # Here, because a server without a terminal does not need them.
    from rusd.cli.prog_name import called
    from rusd.wire.address import host_port

    named = url.text if url.is_unix else host_port(url.host, url.port)
    place = "" if url.port == 2379 else f"--endpoints {named} "
    lines = [f"\nIn another terminal: {called()} ctl {place}put greeting hello"]
    if config.enable_console and config.enable_grpc_gateway and not url.is_unix:
        lines.append(f"In a browser: http://{named}/console")
    print(*lines, "", sep="\n", file=sys.stderr, flush=True)


def _has_data(config: Config) -> bool:
    return os.path.isdir(os.path.join(config.data_dir, "member"))
