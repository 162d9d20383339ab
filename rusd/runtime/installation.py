"""Holds the installed files as they were when the member started, whatever happens to them later.

`pip install --upgrade` replaces the files of a running member. But a member imports some modules
only when they are needed, and starts processes that import more: it would mix two releases. So
`hold` copies these modules into a file without a name. From then on Python imports them from there,
also in the processes that `command` describes. Libraries stay open instead, since only the system
can load them.
"""

import errno
import marshal
import os
import struct
import sys
from importlib import import_module
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from importlib.util import MAGIC_NUMBER, cache_from_source, find_spec
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, BinaryIO, Final, cast

LATE: Final = frozenset({"obstore", "prometheus_client", "pyrage", "yaml", "zstandard"})
"""Packages that a member imports after its start. They are held, and so is the rest of all that are
loaded by then: they too import some of their modules late."""
SHARED: Final = """
    bcrypt google._upb google.protobuf google.protobuf.internal google.protobuf.pyext
    google_crc32c rocksdict
    rusd.auth.errors rusd.auth.bcrypt_worker rusd.auth.permissions rusd.auth.store
    rusd.backup.schema
    rusd.wire.fd_budget rusd.runtime.histogram rusd.runtime.installation rusd.statemachine.lessor
    rusd.runtime.log.logger rusd.runtime.log.sinks
    rusd.mvcc.metadata rusd.mvcc.tombstone_blocks rusd.mvcc.encoding rusd.mvcc.backend
    rusd.pb.auth_pb2 rusd.pb.kv_pb2 rusd.pb.pool rusd.pb.rpc_pb2
    rusd.raft.confchange rusd.raft.history rusd.raft.message
    rusd.statemachine.alarms rusd.statemachine.ids rusd.statemachine.membership
    rusd.storage.engine rusd.storage.datadir rusd.storage.manifest
    rusd.runtime.syscalls rusd.wire.address rusd.wire.listener
"""
"""Modules that a member has loaded, and that its processes import again; of packages that are not
rusd's, all modules."""
_NEVER: Final = {"click", "google.protobuf.descriptor_pb2", "rusd.cli", "rusd.testing"}
"""Large parts that are not imported late."""
_NO_DATA: Final = ("c", "py", "pyi", "typed")
_COMPILED: Final = "rusd__mypyc"
"""The library that has the compiled modules of rusd."""
_HEAD: Final = struct.Struct("<4sIII")
"""How a file of bytecode begins: its format, flags, and the time and size of the source."""

_Place = tuple[int, int]
"""Where a file begins in the copy, and its size."""


class _Importer:
    def __init__(
        self, copy: int, modules: dict[str, tuple[str, _Place]], libraries: dict[str, int]
    ) -> None:
        """`copy` and the values of `libraries` are descriptors; `modules` has their paths too."""
        self.copy, self.modules, self.libraries = copy, modules, libraries

    def read(self, place: _Place) -> bytes:
        start, size = place
        return os.pread(self.copy, size, start)

    def find_spec(self, name: str, _path: Any = None, _target: Any = None) -> ModuleSpec | None:
        """Python calls this for each module that is not loaded yet."""
        if name in self.libraries:
            return ModuleSpec(name, _Library(name, self.libraries[name]))
        if name.startswith("rusd.") and _COMPILED in self.libraries:
            start = getattr(import_module(_COMPILED), _start_of(name), None)
            if start is not None:
                return ModuleSpec(name, cast(Any, _Compiled(start)))
        if name not in self.modules:
            return None
        path, _ = self.modules[name]
        spec = ModuleSpec(name, cast(Any, self), origin=path)
        spec.has_location = True
        if path.endswith("__init__.py"):
            spec.submodule_search_locations = [os.path.dirname(path)]
        return spec

    def create_module(self, _: ModuleSpec) -> ModuleType | None:
        """Leaves that to Python."""

    def exec_module(self, module: ModuleType) -> None:
        exec(self.get_code(module.__name__), module.__dict__)

    def get_code(self, name: str) -> CodeType:
        path, place = self.modules[name]
        content = self.read(place)
        if not content.startswith(MAGIC_NUMBER):
            return compile(content, path, "exec", dont_inherit=True)
        return cast(CodeType, marshal.loads(memoryview(content)[_HEAD.size :]))


class _Library(ExtensionFileLoader):
    def __init__(self, name: str, descriptor: int) -> None:
        super().__init__(name, f"/proc/self/fd/{descriptor}")
        self._descriptor = descriptor

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        spec.origin = self.path
        if os.path.exists(self.path):
            return super().create_module(spec)
        from tempfile import NamedTemporaryFile  # macOS has no path to an open file

        with NamedTemporaryFile(suffix=".so") as copy:
            copy.write(os.pread(self._descriptor, os.fstat(self._descriptor).st_size, 0))
            copy.flush()
            spec.origin = copy.name
            return super().create_module(spec)


def _start_of(module: str) -> str:
    """What the library calls the function that makes a compiled module."""
    return f"init_{module.replace('.', '___')}"


class _Compiled:
    """Loads a compiled module, as the small library does that mypyc makes for each."""

    def __init__(self, start: object) -> None:
        """`start` is a capsule with the address of the function."""
        self._start = start

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        from ctypes import PYFUNCTYPE, c_char_p, c_void_p, py_object, pythonapi

        address = PYFUNCTYPE(c_void_p, py_object, c_char_p)(("PyCapsule_GetPointer", pythonapi))
        start = address(self._start, f"{_COMPILED}.{_start_of(spec.name)}".encode())
        return cast(ModuleType, PYFUNCTYPE(py_object)(start)())

    def exec_module(self, _: ModuleType) -> None:
        """The function has done it."""


class _Copier:
    """Copies what is needed of packages into a file, and opens their libraries."""

    def __init__(self, target: BinaryIO) -> None:
        self.modules: dict[str, tuple[str, _Place]] = {}
        self.libraries: dict[str, int] = {}
        self.data: dict[str, dict[str, _Place]] = {}
        """The other files of rusd, by package and name."""
        self.size = 0
        self._target = target
        self._buffer = bytearray(1 << 18)
        self._shared = {*SHARED.split()}
        self._bytecode = cache_from_source("*.py")
        self._library = sys.modules.get(_COMPILED)
        if self._library is not None:
            self._open(_COMPILED, str(self._library.__file__))

    def copy(self, package: str, folder: str) -> None:
        """Copies a package, and those in it."""
        entries = {entry.name: entry for entry in os.scandir(folder)}
        is_whole = "__init__.py" in entries  # `google` is not: it has packages of other projects
        if not is_whole:
            self.modules[package] = f"{folder}/__init__.py", (0, 0)
        for name, entry in entries.items():
            stem, _, suffix = name.partition(".")
            module = package if stem == "__init__" else f"{package}.{stem}"
            if self._library and hasattr(self._library, _start_of(module)):
                continue
            is_loaded = module in sys.modules
            is_needed = module not in _NEVER
            if is_loaded:
                is_needed = package in self._shared or module in self._shared
            if suffix == "py":
                if is_needed or stem == "__init__":
                    place = self._code(entry, f"{folder}/{self._bytecode.replace('*', stem)}")
                    self.modules[module] = entry.path, place
            elif suffix.endswith("so"):
                if is_needed:
                    self._open(module, entry.path)
            elif entry.is_dir():
                if name != "__pycache__" and module not in _NEVER and (is_loaded or is_whole):
                    self.copy(module, entry.path)
            elif package.startswith("rusd") and suffix not in _NO_DATA:
                self.data.setdefault(package, {})[name] = self._add(entry.path)

    def _code(self, source: os.DirEntry[str], bytecode: str) -> _Place:
        """Copies the bytecode of a module. If that is missing or older, copies the source."""
        status = source.stat()
        time, size = int(status.st_mtime) & 0xFFFFFFFF, status.st_size & 0xFFFFFFFF
        try:
            return self._add(bytecode, _HEAD.pack(MAGIC_NUMBER, 0, time, size))
        except FileNotFoundError:
            return self._add(source.path)

    def _add(self, path: str, head: bytes = b"") -> _Place:
        """Copies a file that begins with `head`. Raises FileNotFoundError if there is none."""
        start = self.size
        source = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            size = os.readv(source, (self._buffer,))
            if size < len(head) or not self._buffer.startswith(head):
                raise FileNotFoundError(errno.ENOENT, "made of another source", path)
            while size:
                self._target.write(memoryview(self._buffer)[:size])
                self.size += size
                size = os.readv(source, (self._buffer,)) if size == len(self._buffer) else 0
        finally:
            os.close(source)
        return start, self.size - start

    def _open(self, module: str, path: str) -> None:
        self.libraries[module] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)


_importer: _Importer | None = None
_data: dict[str, dict[str, _Place]] = {}
_begin: _Place = 0, 0
"""What a process begins with: the code of this module, and the arguments of `run`."""


def hold() -> None:
    """Holds the files from now on; takes 3 MB of memory and a few descriptors. Raises OSError."""
    global _importer, _data, _begin
    if _importer is not None:
        return
    copy = _nameless_file()
    with open(copy, "wb", 1 << 18, closefd=False) as target:
        copier = _Copier(target)
        folders = _folders()
        for package, folder in folders:
            copier.copy(package, folder)
        target.flush()
        importer = _Importer(copy, copier.modules, copier.libraries)
        places = [*{os.path.dirname(folder) for _, folder in folders}]
        begin = marshal.dumps(
            (importer.get_code(__name__), places, importer.modules, importer.libraries)
        )
        target.write(begin)
    _importer, _data, _begin = importer, copier.data, (copier.size, len(begin))
    sys.meta_path.insert(0, importer)


def _folders() -> list[tuple[str, str]]:
    """The installed packages that are loaded, or will be, with their folders."""
    others = sys.stdlib_module_names | _NEVER
    paths = {
        name: getattr(module, "__path__", ())
        for name, module in sys.modules.items()
        if "." not in name and name not in others
    }
    for name in LATE - paths.keys():
        spec = find_spec(name)
        paths[name] = (spec and spec.submodule_search_locations) or ()
    return [(name, folder) for name in paths for folder in paths[name] if os.path.isdir(folder)]


def _nameless_file() -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create("rusd")
    from tempfile import TemporaryFile

    with TemporaryFile() as file:
        return os.dup(file.fileno())


def data(package: str) -> dict[str, bytes]:
    """The files of a package of rusd that are not modules, by name."""
    if _importer is not None:
        return {name: _importer.read(place) for name, place in _data[package].items()}
    folder = Path(__file__).parent.joinpath(*package.split(".")[1:])
    return {
        each.name: each.read_bytes()
        for each in folder.iterdir()
        if each.is_file() and each.name.partition(".")[2] not in _NO_DATA
    }


def command(module: str, *arguments: str) -> tuple[list[str], tuple[int, ...]]:
    """The command line that runs a module, as `python -m` does, and the descriptors it needs."""
    if _importer is None:
        # -P: modules in the working directory must not be imported.
        return [sys.executable, "-P", "-m", module, *arguments], ()
    copy, (start, size) = _importer.copy, _begin
    program = (
        f"import marshal, os; code, *rest = marshal.loads(os.pread({copy}, {size}, {start})); "
        f"exec(code); run({copy}, *rest)"
    )
    # The virtual environment may be gone: this is the interpreter that it was made with.
    interpreter = getattr(sys, "_base_executable", sys.executable)
    line = [interpreter, "-P", "-S", "-c", program, module, *arguments]
    return line, (copy, *_importer.libraries.values())


def run(copy: int, places: list[str], *held: Any) -> None:
    """Runs the module that the command line names, in a process that `command` describes."""
    from runpy import run_module

    sys.meta_path.insert(0, _Importer(copy, *held))
    sys.path += places
    del sys.argv[0]
    run_module(sys.argv[0], run_name="__main__", alter_sys=True)
