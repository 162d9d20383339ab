"""Creates a directory with the mypyc build of rusd: `python -m tests.native DIRECTORY`.

Compiling takes two minutes of CPU time, so all clones share a cache of extension modules in
~/.cache/rusd-tests, keyed by a hash of the compiler's inputs. An optional second argument names a
site-packages directory into which this checkout was installed; its extension modules are then used
instead of compiling.
"""

import ast
import hashlib
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final
from zipfile import ZIP_DEFLATED, ZipFile

_CACHE: Final = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "rusd-tests")
_KEPT: Final = 20
"""Number of most recently used builds that the cache keeps."""
_TOOLS: Final = ("hatch_build.py", "requirements.lock")
_VARIABLES: Final = ("CC", "CFLAGS", "MYPYC_OPT_LEVEL")


def main() -> None:
    """Recreates the directory named on the command line. Run it from the repository root."""
    folder = Path(sys.argv[1])
    libraries = _libraries(*map(Path, sys.argv[2:]))
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree("rusd", folder / "rusd", ignore=shutil.ignore_patterns("__pycache__"))
    with ZipFile(libraries) as archive:
        archive.extractall(folder)


def _libraries(installed: Path | None = None) -> Path:
    """Returns the cached zip of extension modules for these sources, building it if needed."""
    kept = _CACHE / "compiled"
    kept.mkdir(parents=True, exist_ok=True)
    archive = kept / f"{_hash()}.zip"
    if archive.exists():
        archive.touch()
        return archive
    with tempfile.TemporaryDirectory(dir=kept) as scratch:
        if installed is None:
            installed = Path(scratch, "unpacked")
            build = (sys.executable, "-m", "build", "--wheel", "--no-isolation", "-o", scratch)
            subprocess.run(build, env={**os.environ, "RUSD_COMPILE": "1"}, check=True)
            (wheel,) = Path(scratch).glob("*.whl")
            shutil.unpack_archive(wheel, installed, "zip")
        made = Path(scratch, archive.name)
        with ZipFile(made, "w", ZIP_DEFLATED) as target:
            for library in (*installed.glob("rusd*.so"), *installed.glob("rusd/**/*.so")):
                target.write(library, library.relative_to(installed))
        made.replace(archive)
    newest = sorted(kept.glob("*.zip"), key=lambda each: each.stat().st_mtime, reverse=True)
    for old in newest[_KEPT:]:
        old.unlink(missing_ok=True)
    return archive


def _hash() -> str:
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc"
    version = subprocess.run([*compiler.split(), "--version"], capture_output=True, check=True)
    settings = tomllib.loads(Path("pyproject.toml").read_text())["tool"]
    hook = settings["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]
    told = [sys.version, platform.machine(), version.stdout, hook, settings["mypy"]]
    told += [os.environ.get(name) for name in _VARIABLES]
    whole = hashlib.sha256(repr(told).encode())
    for file in [*map(Path, _TOOLS), *sorted(_sources(hook["modules"]))]:
        whole.update(f"\0{file}\0".encode() + file.read_bytes())
    return whole.hexdigest()[:32]


def _sources(patterns: Iterable[str]) -> set[Path]:
    """Returns the files that mypyc reads: the compiled modules and their imports from rusd."""
    left = [file for pattern in patterns for file in Path().glob(pattern)]
    read: set[Path] = set()
    while left:
        file = left.pop()
        if file not in read:
            read.add(file)
            left += _files(_imported(ast.parse(file.read_text())))
    return read


def _imported(module: ast.Module) -> Iterator[str]:
    """Yields the dotted name of everything that a module imports."""
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.module is not None, "rusd has no relative imports"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def _files(names: Iterable[str]) -> Iterator[Path]:
    """Yields the source files of the rusd modules among `names`, and of their packages."""
    for name in names:
        path = Path(*name.split("."))
        for each in (path, *path.parents):
            if each.parts[:1] == ("rusd",):
                found = (each.with_suffix(".py"), each.with_suffix(".pyi"), each / "__init__.py")
                yield from filter(Path.is_file, found)


if __name__ == "__main__":
    main()
