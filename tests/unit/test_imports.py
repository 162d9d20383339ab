"""The layering of rusd's packages: each imports only from its own layer or those below it.

Simulated code gets clocks, randomness and threads from `rusd/node/environment.py`.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Final

import pytest

import rusd

pytestmark = pytest.mark.medium

LAYERS: Final = """
    cli __main__
    testing
    extensions
    server
    api
    membership
    backup
    maintenance
    node
    peers
    statemachine
    auth
    client kubernetes
    pki
    tls
    wire
    storage
    diagnosis
    config
    mvcc.execution
    mvcc.watch
    raft mvcc mvcc.store
    runtime pb
"""
"""The packages by layer, from the top down. Packages on one line may import each other."""

LAYER_BY_PACKAGE: Final = {
    name: layer for layer, line in enumerate(LAYERS.strip().splitlines()) for name in line.split()
}
SIMULATED_PACKAGES: Final = {
    "membership",
    "extensions.standby",
    "node",
    "maintenance",
    "statemachine.lessor",
    "mvcc",
}
"""The packages that get clocks, randomness and threads from their caller, so that the simulator can
replace them.
"""
NONDETERMINISTIC_NAMES: Final = {
    *(f"time.{name}" for name in ("monotonic", "perf_counter", "time", "time_ns", "sleep")),
    *("random.SystemRandom", "random.random", "random.randrange", "random.uniform"),
    *("secrets.token_hex", "secrets.token_bytes", "secrets.randbits", "os.urandom"),
    *("concurrent.futures.ThreadPoolExecutor", "threading.Thread", "threading.Timer"),
}
ROOT: Final = Path(rusd.__file__).parent
FILES: Final = {
    ".".join(("rusd", *file.relative_to(ROOT).with_suffix("").parts)).removesuffix(
        ".__init__"
    ): file
    for file in ROOT.rglob("*.py")
}


@cache
def modules() -> dict[str, ast.Module]:
    """Parses rusd on first use, because every test process collects this file."""
    return {name: ast.parse(file.read_text()) for name, file in FILES.items()}


@cache
def nodes_of(tree: ast.AST) -> list[ast.AST]:
    return list(ast.walk(tree))


def imported_modules(node: ast.AST, *, at_start: bool) -> Iterator[str]:
    """Yields the rusd modules that an AST node imports.

    With `at_start`, it skips imports under TYPE_CHECKING and inside functions, which do not run at
    import time.
    """
    match node:
        case ast.ImportFrom(module=str(module)):
            names = {f"{module}.{alias.name}" for alias in node.names}
            yield from names & FILES.keys() or {module} & FILES.keys()
        case ast.Import():
            yield from {alias.name for alias in node.names} & FILES.keys()
        case ast.FunctionDef() | ast.AsyncFunctionDef() if at_start:
            pass
        case ast.If(test=ast.Name(id="TYPE_CHECKING")) if at_start:
            pass
        case ast.expr():
            pass  # it cannot contain an import
        case _:
            for child in ast.iter_child_nodes(node):
                yield from imported_modules(child, at_start=at_start)


def package_of(module: str) -> str:
    """Returns a module's top-level package, or its subpackage if that has a layer of its own."""
    parts = module.split(".")
    return subpackage if (subpackage := ".".join(parts[1:3])) in LAYER_BY_PACKAGE else parts[1]


def test_every_package_belongs_to_a_layer() -> None:
    found = {package_of(module) for module in FILES if module != "rusd"}
    assert found == LAYER_BY_PACKAGE.keys(), "update the list of layers in this file"


def test_no_package_imports_from_a_higher_layer() -> None:
    upward = {
        f"{module} uses {name}"
        for module, tree in modules().items()
        for name in imported_modules(tree, at_start=False)
        if "rusd" not in (module, name)
        and LAYER_BY_PACKAGE[package_of(name)] < LAYER_BY_PACKAGE[package_of(module)]
    }
    assert upward == set()


def test_core_and_extensions_import_no_other_extension() -> None:
    found = {
        f"{module} uses {name}"
        for module, tree in modules().items()
        # A command may import its extension when it runs.
        for name in imported_modules(tree, at_start=module.startswith("rusd.cli"))
        if name.startswith("rusd.extensions.") and name.split(".")[:3] != module.split(".")[:3]
    }
    assert found == set()


def test_extensions_see_the_member_only_through_their_protocol() -> None:
    parts = ("member", "storage", "consensus", "jobs", "services", "listeners", "run")
    users = importers_of(*[f"rusd.server.{each}" for each in parts]) | modules_using("Applier")
    assert "extensions" not in map(package_of, users), "use rusd/server/extension.py"


def importers_of(*names: str) -> set[str]:
    """Returns the modules that import any of the modules `names`."""
    return {
        module
        for module, tree in modules().items()
        if set(imported_modules(tree, at_start=False)).intersection(names)
    }


def modules_using(name: str) -> set[str]:
    """Returns the modules that import `name`, or use an attribute of that name."""
    return {
        module
        for module, tree in modules().items()
        for node in nodes_of(tree)
        if (isinstance(node, ast.Attribute) and node.attr == name)
        or (isinstance(node, ast.alias) and node.name == name)
    }


def test_no_estimate_is_used_to_apply_an_entry() -> None:
    assert set(map(package_of, importers_of("rusd.mvcc.execution.write_estimate"))) == {"api"}


def test_core_sees_the_cluster_role_only_through_its_interface() -> None:
    found = importers_of("rusd.statemachine.standby", "rusd.pb.standby_pb2")
    assert {each for each in found if "standby" not in each} == {
        "rusd.statemachine.apply",  # applies STANDBY requests
        "rusd.server.extension",  # passes it to the standby extension
        "rusd.server.extension_guards",
        "rusd.membership.local",  # reads the role before the database is opened
        "rusd.pb.overview_pb2",  # reports the status
    }, "use rusd/node/role.py"


@pytest.mark.parametrize("name", ["ReadIndexBatcher", "is_only_voter", "is_writable", "is_standby"])
def test_services_leave_read_decisions_to_the_read_barrier(name: str) -> None:
    users = modules_using(name)
    assert "node" in map(package_of, users)
    services = ("rusd.api", "rusd.extensions.insight", "rusd.extensions.console")
    assert not [x for x in users if x.startswith(services)], "wait on rusd/node/read_barrier.py"


PACKAGES_WITH_DEFERRED_CYCLES: Final = ("rusd.cli", "rusd.raft", "rusd.wire.http2")
"""Only here may an import inside a function or under TYPE_CHECKING close a cycle."""


@pytest.mark.parametrize("at_start", [True, False], ids=["at-import-time", "deferred"])
def test_modules_have_no_import_cycle(at_start: bool) -> None:
    needed = {
        module: set(imported_modules(tree, at_start=at_start))
        for module, tree in modules().items()
        if at_start or not module.startswith(PACKAGES_WITH_DEFERRED_CYCLES)
    }
    try:
        TopologicalSorter(needed).prepare()
    except CycleError as error:
        raise AssertionError(" needs ".join(reversed(error.args[1]))) from None


MVCC_PRIVATE_MODULES: Final = {
    f"rusd.mvcc.store.{name}"
    for name in (
        "rows",
        "tombstone_blocks",
        "state",
        "key_index",
        "sorted_keys",
        "read_view",
        "range_counts",
    )
}
MVCC_PRIVATE_ATTRIBUTE: Final = re.compile(
    r"keyspace\.state$|(backend|tables)\.(latest|events|history)$|\.(latest|events|history)_family$"
)
KEY_TABLE_NAMES: Final = {"LATEST_TABLE", "EVENTS_TABLE", "HISTORY_TABLE"}


def mvcc_internals(tree: ast.AST) -> Iterator[str]:
    """Yields a module's uses of the row layout, the key tables and the key index."""
    yield from MVCC_PRIVATE_MODULES.intersection(imported_modules(tree, at_start=False))
    for node in nodes_of(tree):
        match node:
            case ast.alias(name=name) if name in KEY_TABLE_NAMES:
                yield name
            case ast.Attribute(value=ast.Name(id=owner) | ast.Attribute(attr=owner), attr=name):
                if MVCC_PRIVATE_ATTRIBUTE.search(f"{owner}.{name}"):
                    yield f"{owner}.{name}"


def test_only_mvcc_knows_the_row_layout_and_the_key_index() -> None:
    assert FILES.keys() >= MVCC_PRIVATE_MODULES
    found = {
        (module, name)
        for module, tree in modules().items()
        if not module.startswith("rusd.mvcc")
        for name in mvcc_internals(tree)
    }
    tuning = {("rusd.storage.engine", name) for name in KEY_TABLE_NAMES}  # RocksDB's options
    assert found - tuning == set(), "use Keyspace or rusd.mvcc.store.events"


@pytest.mark.parametrize(
    "code",
    [
        "from rusd.mvcc.store import rows",
        "from rusd.mvcc.store.backend import EVENTS_TABLE",
        "self._keyspace.state.index",
        "keyspace.backend.events",
    ],
)
def test_use_of_mvcc_internals_is_detected(code: str) -> None:
    assert list(mvcc_internals(ast.parse(code)))


def nondeterministic_uses(tree: ast.AST) -> Iterator[str]:
    """Yields the nondeterministic functions that a module uses. Parameter defaults are allowed,
    because a caller can override them.
    """
    names: dict[str, str] = {}
    defaults: set[ast.AST | None] = set()
    for node in nodes_of(tree):
        match node:
            case ast.ImportFrom(module=str(module)):
                names |= {each.asname or each.name: f"{module}.{each.name}" for each in node.names}
            case ast.Import():
                names |= {each.asname or each.name: each.name for each in node.names}
            case ast.arguments():
                defaults |= {*node.defaults, *node.kw_defaults}
    for node in nodes_of(tree):
        match node:
            case _ if node in defaults:
                pass
            case ast.Name(id=name) if names.get(name) in NONDETERMINISTIC_NAMES:
                yield names[name]
            case ast.Attribute(value=ast.Name(id=module), attr=name):
                if (full := f"{names.get(module)}.{name}") in NONDETERMINISTIC_NAMES:
                    yield full


def test_simulated_code_gets_clocks_randomness_and_threads_from_its_caller() -> None:
    found = {
        f"{module} uses {name}"
        for module, tree in modules().items()
        if module != "rusd.node.environment"
        and module.startswith(tuple(f"rusd.{name}" for name in SIMULATED_PACKAGES))
        for name in nondeterministic_uses(tree)
    }
    assert found == set(), "take it from rusd/node/environment.py"


def method_calls(tree: ast.AST) -> Iterator[tuple[str, str, ast.Call]]:
    """Yields the receiver's source text, the name and the node of each method call."""
    for node in nodes_of(tree):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            yield ast.unparse(node.func.value), node.func.attr, node


def test_no_module_uses_the_queries_of_pathlib_that_hide_errors() -> None:
    found = {
        f"{module}: {receiver}.{name}"
        for module, tree in modules().items()
        for receiver, name, call in method_calls(tree)
        if name == "glob"
        or (name in ("exists", "is_dir", "is_file") and not call.args and not call.keywords)
    }
    assert found == set(), "use rusd/runtime/files.py"


def test_only_the_backend_module_reads_rows_through_rocksdict() -> None:
    table = re.compile(r"(.*\.)?_?(backend|tables)\.(state|latest|events|history)")
    found = set()
    for module, tree in modules().items():
        aliases = set()
        for node in nodes_of(tree):
            match node:
                case ast.arg(annotation=ast.Name(id="Rdict" | "Snapshot")):
                    aliases.add(node.arg)
                case ast.Assign() if table.fullmatch(ast.unparse(node.value)):
                    aliases.add(ast.unparse(node.targets[0]))
        for receiver, name, _ in method_calls(tree):
            is_read = name in ("get", "items", "keys", "values", "iter", "key_may_exist")
            if is_read and (receiver in aliases or table.fullmatch(receiver)):
                found.add(module)
    assert found == {"rusd.mvcc.store.backend"}
