"""Builds the package. With SHARDKV_COMPILE=1 it also compiles the modules that `shardkv.compiled` names.

A checkout has symbolic links in `shardkv/` to the folders in `LINKED`. A zip, an sdist and some clones have not. So a
build reads the folders themselves. Only those who work in the source need the links, and get them here.
"""

import os
import shutil
import sys
import sysconfig
import tomllib
from contextlib import chdir, redirect_stdout
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory

from setuptools import Extension, find_packages, setup

ROOT = Path(__file__).resolve().parent
LINKED = ("store", "raftlog", "ctrler", "tools")
FOLDERS = {"shardkv": "shardkv", **{f"shardkv.{name}": name for name in LINKED}}
"""The folder of each package."""
BUILDS = {"build_ext", "bdist_wheel", "editable_wheel"}
"""The commands that need what was compiled. pip also runs others, only to ask for the package's name and needs."""


def packages() -> list[str]:
    """The names of all packages. A part that is missing stops the build."""
    found = set(FOLDERS)
    for package, folder in FOLDERS.items():
        if not (ROOT / folder / "__init__.py").is_file():
            sys.exit(f"this source of shardkv is not whole: {folder}/__init__.py is missing")
        found |= {f"{package}.{name}" for name in find_packages(ROOT / folder)}
    return sorted(found)


def make_links() -> None:
    """Make the links that are missing. In place of a link, git and zip programs write a file that names its target."""
    for name in LINKED:
        link, target = ROOT / "shardkv" / name, f"../{name}"
        if link.is_dir():
            continue
        if link.exists() and link.read_text() != target:
            sys.exit(f"shardkv/{name} has to be a symbolic link to {target}: rename or remove it")
        new = link.with_suffix(".new")
        try:
            new.unlink(missing_ok=True)
            new.symlink_to(target)
            new.replace(link)
        except OSError as error:
            sys.exit(f"cannot make the link shardkv/{name} ({error.strerror}): move the source, or use `pip install .`")


def copy_package(to: Path) -> None:
    """Lay the source out as it is installed."""
    for package, folder in FOLDERS.items():
        ignored = shutil.ignore_patterns("__pycache__", "*.so", *(LINKED if package == "shardkv" else ()))
        shutil.copytree(ROOT / folder, to.joinpath(*package.split(".")), ignore=ignored)


def extensions() -> list[Extension]:
    """Translate the modules to C."""
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc"
    if not shutil.which(compiler.split()[0]) or not Path(sysconfig.get_path("include"), "Python.h").exists():
        sys.exit("to compile shardkv you need a C compiler and Python's headers")
    from mypyc.build import mypycify

    for old in ROOT.glob("build/lib.*"):  # a wheel would get its libraries, too
        shutil.rmtree(old)
    said = StringIO()
    with TemporaryDirectory() as folder, chdir(folder):  # mypy takes the name of a module from its path
        copy_package(Path(folder))
        sys.path.insert(0, folder)
        from shardkv.compiled import COMPILED_MODULES, library_name, source_digest

        try:
            with redirect_stdout(said):
                found = mypycify(
                    [f"--config-file={ROOT / 'pyproject.toml'}", *(f"shardkv/{module}" for module in COMPILED_MODULES)],
                    group_name=f"shardkv.compiled.{library_name(source_digest())}",
                    opt_level=os.environ.get("SHARDKV_COMPILE_LEVEL", "2"),
                    debug_level="0",
                    target_dir=str(ROOT / "build"),
                )
        except SystemExit:
            sys.exit(said.getvalue())
    for extension in found:  # in so long a file, gcc needs twenty seconds for this one warning
        extension.extra_compile_args = [*extension.extra_compile_args, "-Wno-misleading-indentation"]
    return found


layout = {"packages": packages(), "package_dir": dict(FOLDERS)}
if {"editable_wheel", "--inplace"} & set(sys.argv):
    make_links()

if os.environ.get("SHARDKV_COMPILE") != "1":
    setup(**layout)
elif BUILDS & set(sys.argv):
    setup(**layout, ext_modules=extensions())
else:  # pip asks what the build needs: mypy, and everything whose types it reads
    needs = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    setup(**layout, setup_requires=["mypy>=2.0", *needs])
