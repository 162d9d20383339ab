"""Makes a folder with the compiled form of rusd, as in a wheel: `python -m tests.native FOLDER`.

Compiling takes two minutes of processor time. So the compiled libraries are kept for all clones, in
~/.cache/rusd-tests, named by a hash of all that the compiler reads. With a second argument, the
site-packages directory into which this checkout was installed, its libraries are taken instead.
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
"""So many builds are kept, those that were used last."""
_TOOLS: Final = ("hatch_build.py", "requirements.lock")
_VARIABLES: Final = ("CC", "CFLAGS", "MYPYC_OPT_LEVEL")


def main() -> None:
    """Replaces the folder; call it in the checkout."""
    folder = Path(sys.argv[1])
    libraries = _libraries(*map(Path, sys.argv[2:]))
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree("rusd", folder / "rusd", ignore=shutil.ignore_patterns("__pycache__"))
    with ZipFile(libraries) as archive:
        archive.extractall(folder)


def _libraries(installed: Path | None = None) -> Path:
    """The archive of the libraries for these sources; they are compiled if it is not there."""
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
    """The files of rusd that the compiler reads: the compiled modules and all that they import."""
    left = [file for pattern in patterns for file in Path().glob(pattern)]
    read: set[Path] = set()
    while left:
        file = left.pop()
        if file not in read:
            read.add(file)
            left += _files(_imported(ast.parse(file.read_text())))
    return read


def _imported(module: ast.Module) -> Iterator[str]:
    """The names of the modules that one imports, and of what it imports from them."""
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.module is not None, "rusd has no relative imports"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def _files(names: Iterable[str]) -> Iterator[Path]:
    """The files of those that are modules of rusd, with the packages that they are in."""
    for name in names:
        path = Path(*name.split("."))
        for each in (path, *path.parents):
            if each.parts[:1] == ("rusd",):
                found = (each.with_suffix(".py"), each.with_suffix(".pyi"), each / "__init__.py")
                yield from filter(Path.is_file, found)


if __name__ == "__main__":
    main()
