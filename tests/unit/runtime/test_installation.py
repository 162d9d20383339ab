"""rusd/runtime/installation.py: what a member holds of the installed files.

`tests/compat/test_replaced.py` has a member whose files are replaced.
"""

import ast
import subprocess
import sys
from collections.abc import Iterable
from itertools import chain
from pathlib import Path

import bcrypt

from rusd.runtime import installation
from tests.unit.test_imports import MODULES, imported

PROCESSES = ("rusd.auth.bcrypt_worker", "rusd.backup.export_worker")
"""What a member runs in processes of their own."""
EARLY = {"cryptography", "dns", "grpc", "jwt", "opentelemetry"}
"""Packages that a member imports while it reads its flags, joins or converts its data, or never."""
S3 = {"botocore", "urllib3"}
"""Held only if a member has loaded them to check its flags: they would double every member's copy.
Where they cannot be imported later, opening the store fails and can be retried."""
COMMANDS = (["cli"], ["testing"])


def closure(modules: Iterable[str]) -> set[str]:
    """The modules of rusd that are loaded with some, except packages."""
    found, left = set[str](), [*modules]
    while left:
        module = left.pop()
        if module not in found:
            found.add(module)
            left += imported(MODULES[module], at_start=True)
    packages = {module.rpartition(".")[0] for module in MODULES}
    return found - packages


def test_the_modules_that_processes_import_again_are_held() -> None:
    shared = closure(PROCESSES) & closure(["rusd.server.run"]) | {"rusd.runtime.installation"}
    listed = {each for each in installation.SHARED.split() if each.startswith("rusd.")}
    assert listed == shared


def packages(nodes: Iterable[ast.AST]) -> set[str]:
    """The packages of others that import statements name."""
    names = set[str]()
    for node in nodes:
        if isinstance(node, ast.Import):
            names |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            names.add(str(node.module).partition(".")[0])
    return names - sys.stdlib_module_names - {"rusd"}


def test_packages_that_are_imported_late_are_held() -> None:
    """What is left of those that are loaded at the start is held in any case."""
    at_start = [MODULES[module].body for module in closure(["rusd.server.run"])]
    others = [
        ast.walk(tree) for name, tree in MODULES.items() if name.split(".")[1:2] not in COMMANDS
    ]
    late = packages(chain(*others)) - packages(chain(*at_start)) - EARLY - S3
    assert late == installation.LATE, "hold it, or import it at the start"


def test_a_library_is_loaded_where_open_files_have_no_path() -> None:
    """As on macOS."""
    program = """
import os, sys
from importlib.machinery import ModuleSpec
from rusd.runtime.installation import _Library
loader = _Library("bcrypt._bcrypt", os.open(sys.argv[1], os.O_RDONLY))
loader.path = "/none"
module = loader.create_module(ModuleSpec("bcrypt._bcrypt", loader))
loader.exec_module(module)
print(module.checkpw(b"", module.hashpw(b"", b"$2b$04$" + b"." * 22)))
"""
    (library,) = Path(bcrypt.__file__).parent.glob("*.so")
    command = [sys.executable, "-c", program, str(library)]
    assert subprocess.check_output(command) == b"True\n"
