# Every target first makes .venv, if it is missing. That needs Python 3.15 with pip, and nothing else.

# The system's own python3 may be older.
PYTHON ?= $(if $(shell command -v python3.15),python3.15,python3)
PY := .venv/bin/python
SHARDKV := .venv/bin/shardkv

# Debian packages that only the tests marked `system` use.
SYSTEM_PACKAGES := btrfs-progs chromium etcd-client etcd-server fuse3 gcc golang-etcd-server-dev golang-go iproute2 jq mount \
	openssl patch prometheus redis-server redis-tools strace systemd systemd-journal-remote wrk xfsprogs

# Python packages that only some tests use.
OTHER_TOOLS := debugpy pyfakefs time-machine
# pyuwsgi is uWSGI as a module. Debian's uWSGI embeds Debian's Python, and building one needs a libpython, which not every
# Python has.
SERVICES := gunicorn pyuwsgi uvloop gevent

# The pins hold for Python 3.15. A newer Python gets the latest packages.
PINS := .ci/constraints.txt
BASE_PYTHON = "$$($(PY) -ISc 'import os, sys; print(os.path.realpath(sys.executable))')"
INSTALL := install -qq --root-user-action=ignore

# `$(call want,NAME,VERSION)` puts a package into .venv.
want = $(BASE_PYTHON) -m pip --python $(PY) $(INSTALL) -c $(PINS) "$(1)>=$(2)"

# `$(call aside,FOLDER,PACKAGES)` puts packages into a folder of .venv, where only those who ask for them find them.
# It does so again when the pins have changed.
aside = cmp -s $(PINS) .venv/$(1)/pins || { rm -rf .venv/$(1) && $(BASE_PYTHON) -m pip $(INSTALL) --no-warn-conflicts \
	--only-binary=:all: --no-compile --target .venv/$(1) $(2) && cp $(PINS) .venv/$(1)/pins; }

# Keep compiled modules, also where the environment says otherwise: tests start hundreds of Python processes.
export PYTHONDONTWRITEBYTECODE :=

# How many tests at a time. Those with real processes keep to one of the workers, and mostly wait.
WORKERS ?= 3

# More options for pytest, or for `make mistakes`, `compare` and `figures`: make test ARGS="-k leader -x"
ARGS ?=

# `make test` and `test-medium` share the basic tests, and `make coverage` runs all of those.
# `make test-processes`, `test-virtual`, `test-forking` and `test-rest` share all others that are not `long`.
BASIC_TESTS = not system and not scenario and not slow and not long
TESTS = not medium and $(BASIC_TESTS)
OTHER_TESTS = not long and not ($(BASIC_TESTS))
REMAINING_TESTS = (system or not virtual) and not process and $(OTHER_TESTS)

# Of `make test-changed`: the branch or commit to compare with, and which tests of the chosen files run.
# SINCE=HEAD counts only what is not committed.
SINCE ?= main
CHANGED_TESTS ?= not long

# Which tests `make test-system` runs.
SYSTEM_TESTS ?= system

# Of `make simulate`: how many fixed seeds, the first of them, and for how many minutes new ones (0: none).
SEEDS ?= 40
FIRST_SEED ?= 0
MINUTES ?= 1

# Of `make scenarios`: only those whose title has this.
SCENARIOS ?=

# What `make docs` needs has a folder of its own, so that tests can run meanwhile.
DOCS_PACKAGES := .venv/docs
DOCS_EXTRA = $$($(PY) -c "import tomllib; \
	print(*tomllib.load(open('pyproject.toml', 'rb'))['project']['optional-dependencies']['docs'])")
SPHINX := PYTHONPATH=$(DOCS_PACKAGES) $(PY) -m sphinx -q -E -W --keep-going

# The folders with modules that `make fast` compiles.
COMPILED := store raftlog shardkv

.DEFAULT_GOAL := help
.PHONY: help setup demo fast pure test test-medium test-changed test-processes test-virtual test-rest test-slow test-tools \
	test-forking test-macos test-system pins test-unpinned \
	test-release api docs check lint types smoke simulate scenarios coverage mistakes mutants explore chaos compare slowdown figures format clean

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## Make .venv ready (done by every target that needs it)
	@.ci/setup $(PYTHON)

pins: setup ## Pin the newest versions of all packages in .ci/constraints.txt
	@$(call aside,uv,uv)
	.ci/pins .venv/uv/bin/uv aetcd diskcache $(OTHER_TOOLS) $(SERVICES)

demo: ## Watch a controller group lose a peer, go on, and get it back: 3 and 5 peers
	@.ci/setup $(PYTHON) --without-dev
	$(SHARDKV) demo
	$(SHARDKV) demo --down leader

fast: setup pure ## Compile the modules that every request goes through; needs a C compiler
	SHARDKV_COMPILE=1 $(PY) setup.py -q build_ext --inplace
	@$(SHARDKV) --version

pure: ## Remove what `make fast` has compiled
	@find $(COMPILED) -name '*.so' -delete
	@rm -rf build/lib.*

test: setup ## Run the tests (the quick ones that need neither a Debian package nor the network)
	$(PY) -m pytest -m "$(TESTS)" -n $(WORKERS) --dist loadgroup $(ARGS)

test-medium: setup ## Run the tests that take a little too long for `make test`
	$(PY) -m pytest -m "medium and $(BASIC_TESTS)" -n $(WORKERS) --dist loadgroup $(ARGS)

test-changed: $(if $(filter --list,$(ARGS)),setup,lint) ## Lint, and run the tests that your change touches, slow ones included; ARGS=--list only names them
	@$(PY) -m tests.changed --since "$(SINCE)" --marks "$(CHANGED_TESTS)" -n $(WORKERS) --dist loadgroup $(ARGS)

test-processes: setup ## Of the tests that `make test` and `test-medium` leave out, run those with real processes: two files at a time
	$(PY) -m pytest -m "process and $(OTHER_TESTS)" -n 2 --dist loadfile $(ARGS)

test-virtual: setup ## Of the same tests, run those that wait only in virtual time
	$(PY) -m pytest -m "virtual and not system and not process and $(OTHER_TESTS)" -n 2 --dist worksteal $(ARGS)

# A fork costs more in a worker that has grown in other tests.
test-forking: setup ## Of the same tests, run those that fork pytest's own process many times
	$(PY) -m pytest -m "forking and $(REMAINING_TESTS)" -n $(WORKERS) --dist loadgroup $(ARGS)

test-rest: setup ## Run all tests that those five leave out, except the `long` ones
	$(PY) -m pytest -m "not forking and $(REMAINING_TESTS)" -n $(WORKERS) --dist loadgroup $(ARGS)

# One test at a time: each counts all named semaphores.
# To run the quick tests in the imitation: tests/macos/imitate make test PY=python
test-macos: setup ## Run the tests of the port to macOS, in an imitation on Linux; needs root and `make test-tools`
	tests/macos/imitate pytest tests/macos $(ARGS)

test-slow: setup ## Run the tests marked `slow`
	$(PY) -m pytest -m "slow and not system and not scenario" -n $(WORKERS) --dist loadgroup $(ARGS)

test-tools: setup ## Install what the tests marked `system` use; the Debian packages only as root
	@missing="$$(for one in $(SYSTEM_PACKAGES); do \
		[ "$$(dpkg-query -W -f '$${db:Status-Status}' $$one 2>/dev/null)" = installed ] || printf ' %s' $$one; done)"; \
	if [ -z "$$missing" ]; then :; \
	elif [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
		apt-get -qq -o Acquire::Retries=3 update && DEBIAN_FRONTEND=noninteractive \
		apt-get -qq -o Acquire::Retries=3 install -y --no-install-recommends $$missing >/dev/null; \
	else echo "test-tools: some tests need these Debian packages, which root can install:$$missing" >&2; fi
	@$(call want,aetcd,1.0)
	@$(call want,diskcache,5.6)
	@$(call aside,other-tools,-c $(PINS) $(OTHER_TOOLS))
	@$(call aside,services,-c $(PINS) $(SERVICES))

test-system: test-tools ## Run the tests that need more of the machine, also the `long` ones
	@PIP_ONLY_BINARY=atheris $(call want,atheris,3.0) || echo "test-system: there is no atheris for this Python: nothing is fuzzed" >&2
	@$(call want,distributed,2025.1) || echo "test-system: there is no Dask for this Python: no seeds run on it" >&2
	@$(call aside,pyright,'pyright[nodejs]')
	$(PY) -m pytest -m "$(SYSTEM_TESTS)" -rs -n 2 --dist loadgroup $(ARGS)
	@$(MAKE) --no-print-directory docs

test-unpinned: setup ## Run the tests with the newest packages, as users get them
	@$(BASE_PYTHON) -m venv --clear --without-pip .venv/unpinned
	@$(BASE_PYTHON) -m pip --python .venv/unpinned/bin/python $(INSTALL) --only-binary=:all: --no-compile --editable '.[dev]'
	.venv/unpinned/bin/python -m pytest -m "not system and not scenario and not long" -n $(WORKERS) --dist loadgroup $(ARGS)

test-release: ## Everything that a release must pass: .ci/run, the newest packages, more seeds and variants, and the `long` tests
	.ci/run
	@$(MAKE) --no-print-directory test-unpinned simulate scenarios test-system SYSTEM_TESTS=long

build/api/api.md: setup
	@$(call aside,docs,-c $(PINS) $(DOCS_EXTRA))
	@rm -rf build/api
	$(SPHINX) -b markdown docs/api build/api

# The pages are committed, because code hosts do not run Sphinx.
api: build/api/api.md ## Regenerate docs/reference/api-*.md from the docstrings
	cp build/api/api-*.md docs/reference

docs: build/api/api.md ## Check that docs/reference/api-*.md are up to date, and build all pages as a site: build/docs/index.html
	@for page in build/api/api-*.md; do diff docs/reference/$${page##*/} $$page || \
		{ echo 'the API pages are stale: run `make api`, and commit them' >&2; exit 1; }; done
	$(SPHINX) -c docs . build/docs

check: lint types test test-medium smoke scenarios simulate ## Lint, types, tests, scenarios and some seeds

lint: setup ## Check the code and its formatting with ruff
	$(PY) -m ruff check .
	$(PY) -m ruff format --check .

types: setup ## Check the types with mypy
	$(PY) -m mypy
	$(PY) -m mypy --platform darwin --cache-dir .mypy_cache/darwin -p shardkv
	$(PY) -m mypy docs/examples/client/count_runs.py docs/examples/client/notes.py docs/examples/controllers/test_controllers.py

smoke: setup ## Start a real cluster, use it, stop it, and verify what it left on disk
	$(PY) -m tests.smoke

simulate: setup ## Run a fixed set of seeds, hunt three planted bugs, and run new seeds for a minute
	$(SHARDKV) simulate --first $(FIRST_SEED) --seeds $(SEEDS)
	$(PY) -m tests.mutants --few
	$(if $(filter-out 0,$(MINUTES)),$(SHARDKV) simulate --minutes $(MINUTES))

scenarios: setup ## Run the labs' tests by name, all of them in all variants
	$(PY) -m tests.scenarios --match "$(SCENARIOS)"

coverage: setup pure ## Print which branches of raftlog, ctrler and shardkv/machine `make test test-medium` misses
	@rm -f build/coverage/data* $(if $(ARGS),,build/coverage/reach.json)
	$(PY) -m pytest -p tests.mistakes.recording -m "$(BASIC_TESTS)" -n $(WORKERS) --dist loadgroup \
		--cpu-times=build/coverage/times.tsv $(ARGS); tests=$$?; $(PY) -m tests.mistakes.reach && exit $$tests

mistakes: setup pure ## Try random mistakes in those folders, after `make coverage`; ARGS="--since main" for a change
	$(PY) -m tests.mistakes $(ARGS)

mutants: setup ## Plant every known bug in turn, and renew the table of which seeds find it
	$(PY) -m tests.mutants --table

explore: setup pure ## Search larger bounds of the Raft core than CI does, one after another; ARGS="--memory-mb 8000"
	$(PY) -m tests.explore.bounds $(ARGS)

chaos: setup ## Inject faults into a real cluster for five minutes, then check its answers
	$(SHARDKV) chaos --minutes 5 --report chaos-report-$$(date +%Y%m%d-%H%M%S)

compare: setup ## Measure the Python clients and much data, beside etcd, SQLite and LMDB; needs etcd and etcdctl
	@$(call want,aetcd,1.0)
	@$(call want,diskcache,5.6)
	$(PY) -m tests.measure.compare $(ARGS)

slowdown: setup ## Compare the CPU time of inspect, a cluster test, a put and a get with the last release
	$(PY) -m tests.measure.slowdown $(ARGS)

figures: setup ## Measure all figures of the pages again, and write them there; ARGS="bulk recovery" chooses tables
	@$(call want,aetcd,1.0)
	@$(call want,diskcache,5.6)
	$(PY) -m tests.measure.figures $(ARGS)

format: setup ## Rewrite the code in the house format, and docs/reference/commands.md from the commands' help
	$(PY) -m ruff format .
	$(PY) -m ruff check --fix .
	$(PY) -m tests.reference

# The data of a cluster (shardkv-data/) is the user's: clean never touches it.
clean: pure ## Remove .venv, caches and build products
	rm -rf .venv build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
