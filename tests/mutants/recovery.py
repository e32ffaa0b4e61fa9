"""Plant bugs one at a time, and count those that the README's test or a test in docs/examples finds.

    python -m tests.mutants.recovery [--bugs FILE] [--test TEST]... [OPTION ...] [NAME ...]

FILE defines a list `BUGS`, as recovery_bugs.py (the default) and protocol_bugs.py do. TEST is life (the default),
restarts, late_cancel, protocol or readme. With several, a bug counts if any of them finds it. No source file is
changed. The exit code is 1 if a bug survives.
"""

from __future__ import annotations

import argparse
import os
import re
import runpy
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from xml.etree import ElementTree

from tests.mutants.planting import Mutant, NotPlanted, changed

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "docs/examples/recovery"


def example(name: str) -> Path:
    """Return the file with the test of this name."""
    elsewhere = {"readme": ROOT / "README.md", "protocol": ROOT / "docs/examples/controllers/test_protocol.py"}
    return elsewhere.get(name, EXAMPLES / f"test_{name}.py")


def _source_of(test: Path) -> str:
    text = test.read_text(encoding="utf-8")
    if test.suffix != ".md":
        return text
    blocks: list[str] = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    return next(block for block in blocks if ".churn(" in block)


def check_fits(bug: Mutant) -> None:
    """Raise `NotPlanted` or `SyntaxError` if the bug cannot be planted. A test would fail for that reason alone."""
    for module in {edit.module for edit in bug.edits}:
        spec = find_spec(module)
        if spec is None or spec.origin is None or not spec.origin.endswith(".py"):
            raise NotPlanted(f"{module} is missing or compiled")
        edits = [edit for edit in bug.edits if edit.module == module]
        compile(changed(Path(spec.origin).read_text(), edits), module, "exec")


def failure_with(bug: Mutant, test: Path, half: str, *options: str) -> str:
    """Run one half of a test file with the bug, and return its error and pytest's output, or "" if it passes."""
    check_fits(bug)
    with TemporaryDirectory() as folder:
        # Every Python imports this at its start, so real peers get the bug too.
        planter = f"from tests.mutants.planting import Edit, Mutant, plant\nplant({bug!r})\n"
        planter += f"open({folder!r} + '/planted', 'w').close()\n"  # Python only warns if this file fails
        Path(folder, "sitecustomize.py").write_text(planter)
        Path(folder, "hypothesis.py").write_text("raise ImportError")  # or pytest-trio loads it, which is slow
        Path(folder, "test_example.py").write_text(_source_of(test), encoding="utf-8")
        command = [sys.executable, "-m", "pytest", "-x", "--tb=short", "--junit-xml=result.xml", "--basetemp=tmp"]
        command += ["-p", "no:hypothesispytest", "-p", "no:shardkv-failure-pages"]  # a page would go with the folder
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join([folder, str(ROOT)]), "PYTEST_ADDOPTS": ""}
        environment.pop("PYTEST_DISABLE_PLUGIN_AUTOLOAD", None)
        done = subprocess.run(
            [*command, "-k", "[real" if half == "real" else "not [real", *options],  # `shardkv_sim` has no halves
            cwd=folder,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        result = Path(folder, "result.xml")
        if done.returncode not in (0, 1) or not (result.exists() and Path(folder, "planted").exists()):
            raise NotPlanted(f"pytest did not run the test:\n{done.stdout}{done.stderr}")
        failures = [one for one in ElementTree.parse(result).iter() if one.tag in ("failure", "error")]
    if done.returncode == 0:
        return ""
    return "\n".join([*(one.get("message", "") for one in failures), "", done.stdout, done.stderr])


def main() -> int:
    """Print each bug's fate and the score, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="try only these bugs")
    parser.add_argument("--bugs", default=str(Path(__file__).with_name("recovery_bugs.py")), metavar="FILE")
    parser.add_argument("--test", choices=("life", "restarts", "late_cancel", "protocol", "readme"), action="append")
    parser.add_argument("--half", choices=("sim", "real"), default="sim")
    points = parser.add_mutually_exclusive_group()
    points.add_argument("--no-sweep", action="store_true", help="run the life once: a survivor takes only seconds")
    points.add_argument("--all-points", action="store_true", help="try every point of a sweep, instead of its sample")
    parser.add_argument("--check", action="store_true", help="only check that the bugs can be planted")
    given = parser.parse_args()
    try:
        known = {bug.name: bug for bug in runpy.run_path(given.bugs)["BUGS"]}
        bugs = [known[name] for name in given.names or known]
        for bug in bugs:
            check_fits(bug)
    except (OSError, KeyError, NotPlanted, SyntaxError) as error:
        parser.error(f"{given.bugs}: {error!r}")
    if given.check:
        return 0
    tests = [example(name) for name in given.test or ["life"]]
    for test in tests:
        if failure := failure_with(Mutant("none", "", ()), test, given.half, "--sim-points=none"):
            parser.error(f"{test.name} fails without a bug: {failure}")
    found = 0
    options = ["--sim-points=none"] if given.no_sweep else ["--sim-points=all"] if given.all_points else []
    for bug in bugs:
        failure = next(filter(None, (failure_with(bug, test, given.half, *options) for test in tests)), "")
        found += bool(failure)
        print(
            f"{'found' if failure else 'SURVIVED'} {bug.described()}",
            *failure.partition("\n\n")[0].splitlines()[:3],
            sep="\n    ",
            flush=True,
        )
    print(f"{found} of {len(bugs)} found")
    return int(found < len(bugs))


if __name__ == "__main__":
    sys.exit(main())
