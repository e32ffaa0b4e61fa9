# Every target first makes .venv, if it is missing. That needs python3 with pip, and nothing else.

PYTHON ?= python3
PY := .venv/bin/python
SHARDKV := .venv/bin/shardkv

# Debian packages that only the tests marked `system` use, and the programs that those look for.
SYSTEM_PACKAGES := prometheus strace chromium etcd-server redis-server wrk fuse3 gcc python3-dev
SYSTEM_PROGRAMS := prometheus promtool strace chromium etcd redis-server wrk fusermount3 gcc

# Keep compiled modules, also where the environment says otherwise: tests start hundreds of Python processes.
export PYTHONDONTWRITEBYTECODE :=

# How many tests at a time. Those with real processes keep to one of the workers, and mostly wait.
WORKERS ?= 3

# More options for pytest, or for `make compare`: make test ARGS="-k leader -x"
ARGS ?=

# Which tests `make test` runs. `make scenarios` plays the labs' tests, in more variants than pytest.
TESTS = not system and not scenario and not slow

# Which tests `make test-system` runs.
SYSTEM_TESTS ?= system

# Of `make simulate`: how many fixed seeds, and for how many minutes new ones (0: none).
SEEDS ?= 40
MINUTES ?= 1
# Whether it hunts three planted bugs (empty: no).
BUGS ?= yes

# Of `make scenarios`: only those whose title has this.
SCENARIOS ?=

# What `make docs` needs has a folder of its own, so that tests can run meanwhile.
DOCS_PACKAGES := .venv/docs

# The folders with modules that `make fast` compiles.
COMPILED := store raftlog shardkv

.DEFAULT_GOAL := help
.PHONY: help setup demo fast pure test test-slow test-system test-release docs check lint types smoke simulate scenarios mutants chaos compare format clean

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## Make .venv ready (done by every target that needs it)
	@.ci/setup $(PYTHON)

demo: setup ## Watch a controller group lose a peer, go on, and get it back: 3 and 5 peers
	$(SHARDKV) demo
	$(SHARDKV) demo --down leader

fast: setup pure ## Compile the modules that every request goes through; needs a C compiler
	SHARDKV_COMPILE=1 $(PY) setup.py -q build_ext --inplace
	@$(SHARDKV) --version

pure: ## Remove what `make fast` has compiled
	@find $(COMPILED) -name '*.so' -delete
	@rm -rf build/lib.*

test: setup ## Run the tests (all but the slow ones, and those that need a Debian package or the network)
	$(PY) -m pytest -m "$(TESTS)" -n $(WORKERS) --dist loadgroup $(ARGS)

test-slow: setup ## Run the tests that take too long for `make test`
	$(PY) -m pytest -m "slow and not system and not scenario" -n $(WORKERS) --dist loadgroup $(ARGS)

test-system: setup ## Run the tests that need more of the machine; as root, install what they use
	@if (for one in $(SYSTEM_PROGRAMS); do command -v $$one >/dev/null || exit 1; done); then :; \
	elif [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
		apt-get -qq update && DEBIAN_FRONTEND=noninteractive \
		apt-get -qq install -y --no-install-recommends $(SYSTEM_PACKAGES) >/dev/null; \
	else echo "test-system: not installed, and not root: $(SYSTEM_PACKAGES)" >&2; fi
	@$(PY) -c "import atheris" 2>/dev/null || \
		"$$(readlink -f $(PY))" -m pip -qq --python $(PY) install --root-user-action=ignore "atheris>=3.0" || \
		echo "test-system: there is no atheris for this Python: nothing is fuzzed" >&2
	@$(PY) -c "import distributed" 2>/dev/null || \
		"$$(readlink -f $(PY))" -m pip -qq --python $(PY) install --root-user-action=ignore "distributed>=2025.1" || \
		echo "test-system: there is no Dask for this Python: no seeds are played on it" >&2
	$(PY) -m pytest -m "$(SYSTEM_TESTS)" -rs -n 2 --dist loadgroup $(ARGS)
	@$(MAKE) --no-print-directory docs

test-release: check test-slow test-system ## Everything that a release must pass, also what is too slow for .ci/run

docs: setup ## Build all pages as a site: build/docs/index.html
	@PYTHONPATH=$(DOCS_PACKAGES) $(PY) -c "import furo, myst_parser" 2>/dev/null || \
		"$$(readlink -f $(PY))" -m pip -qq install --root-user-action=ignore --upgrade --no-compile \
		--no-warn-conflicts --target $(DOCS_PACKAGES) \
		$$($(PY) -c "import tomllib; print(*tomllib.load(open('pyproject.toml', 'rb'))['project']['optional-dependencies']['docs'])")
	PYTHONPATH=$(DOCS_PACKAGES) $(PY) -m sphinx -q -E -W --keep-going -c docs . build/docs

check: lint types test smoke scenarios simulate ## Lint, types, tests, scenarios and some seeds

lint: setup
	$(PY) -m ruff check .
	$(PY) -m ruff format --check .

types: setup
	$(PY) -m mypy
	$(PY) -m mypy docs/examples/client/count_runs.py docs/examples/client/notes.py

smoke: setup ## Start a real cluster, use it, stop it, and verify what it left on disk
	$(PY) -m tests.smoke

simulate: setup ## Play a fixed set of seeds, hunt three planted bugs, and play new seeds for a minute
	$(SHARDKV) simulate --seeds $(SEEDS)
	$(if $(BUGS),$(PY) -m tests.mutants --few)
	$(if $(filter-out 0,$(MINUTES)),$(SHARDKV) simulate --minutes $(MINUTES))

scenarios: setup ## Play the labs' tests by name, all of them in all variants
	$(PY) -m tests.scenarios --match "$(SCENARIOS)"

mutants: setup ## Plant every known bug in turn, and renew the table of which seeds find it (half an hour)
	$(PY) -m tests.mutants --table

chaos: setup ## Inject faults into a real cluster for five minutes, then check its answers
	$(SHARDKV) chaos --minutes 5 --report chaos-report-$$(date +%Y%m%d-%H%M%S)

compare: setup ## Measure the Python clients beside etcd, SQLite and LMDB (three minutes); needs etcd
	@$(PY) -c "import aetcd" 2>/dev/null || \
		"$$(readlink -f $(PY))" -m pip -qq --python $(PY) install --root-user-action=ignore "aetcd>=1.0"
	$(PY) -m tests.measure.compare $(ARGS)

format: setup ## Rewrite the code in the house format, and docs/commands.md from the commands' help
	$(PY) -m ruff format .
	$(PY) -m ruff check --fix .
	$(PY) -m tests.reference

# The data of a cluster (shardkv-data/) is the user's: clean never touches it.
clean: pure ## Remove .venv, caches and build products
	rm -rf .venv build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
