# Two commands to remember: `make demo` and `make test`. Everything else is here for contributors.
# Needs only make, git and Python 3.11 or newer; `make PYTHON=python3.12 setup` chooses another Python.

PYTHON ?= python3
VENV   := .venv
# The releases to install; CONSTRAINTS= takes the newest of everything.
CONSTRAINTS := constraints.txt
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
PIP    := $(BIN)/python -m pip install --quiet --disable-pip-version-check $(CONSTRAINTS:%=--constraint %)

# Extra words for the commands, as in `make test PYTEST_FLAGS="-x -k lease"`.
PYTEST_FLAGS ?=
DEMO_FLAGS   ?=
SOAK_FLAGS   ?=
BENCH_FLAGS  ?=
PROVE_FLAGS  ?=
SPEC_FLAGS   ?=
CHECK_FLAGS  ?=
MUTANT_FLAGS ?=
MUTATION_FLAGS ?=
FIND_FLAGS ?=

.PHONY: setup newest demo soak test torch gpu engines lint types explore check check-full prove spec mutants mutants-full mutation find bench play docs release clean

setup: $(STAMP)

# The stamp makes the installation happen again only after one of these files has changed.
$(STAMP): pyproject.toml $(CONSTRAINTS)
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || { \
	  echo "pinfold needs Python 3.11 or newer and '$(PYTHON)' is not one: name one with 'make PYTHON=python3.12 setup'." >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { \
	  echo "'$(PYTHON)' cannot make virtual environments: install its venv module (on Debian: apt install python3-venv)." >&2; exit 1; }
	@test -L pinfold/core || { \
	  echo "pinfold/core is not a symbolic link: clone again with 'git -c core.symlinks=true clone'." >&2; exit 1; }
	$(PYTHON) -m venv $(VENV)
	$(PIP) 'setuptools>=77'
	$(PIP) --no-build-isolation --editable '.[all]'
	@touch $@

# The newest release of everything, in an environment of its own: what has changed, then lint, types and tests, each to its end.
newest:
	rm -rf .venv-newest
	$(MAKE) --no-print-directory VENV=.venv-newest CONSTRAINTS= setup .venv-newest/.docs
	@{ sed -n '/^#/p' constraints.txt; .venv-newest/bin/python -m pip freeze --all --exclude-editable | grep -v '^pip=='; } > .venv-newest/constraints.txt
	@diff --unified=0 constraints.txt .venv-newest/constraints.txt || \
	  echo "If all is green below: cp .venv-newest/constraints.txt constraints.txt, and say in the commit why."
	@$(MAKE) --no-print-directory --keep-going VENV=.venv-newest CONSTRAINTS= lint types test

demo: $(STAMP)
	$(BIN)/pinfold demo $(DEMO_FLAGS)

# The same for 20 minutes with the shipped defaults, under one fault after the other (docs/workloads.md). SOAK_FLAGS="--minutes 120 --seed 7"
soak: $(STAMP)
	$(BIN)/pinfold soak $(SOAK_FLAGS)

test: $(STAMP)
	$(BIN)/python -m pytest --numprocesses auto $(PYTEST_FLAGS)

# The CPU build of torch, for the tests of tensors and of the HBM tier. Where pip finds none but for CUDA, of gigabytes, they are skipped.
torch: $(STAMP)
	@if $(BIN)/python -c 'import torch' 2>/dev/null; then :; \
	elif $(BIN)/python -m pip install --dry-run --quiet --no-deps --report - torch==2.13.0 2>/dev/null | grep -q '+cpu"'; \
	then $(PIP) torch==2.13.0; else echo "pip finds no CPU build of torch: what needs it is not tested"; fi

# What needs a device: the HBM tier and the transformer on it, and what the first token costs there.
gpu: $(STAMP)
	PINFOLD_DEVICE=cuda $(BIN)/python -m pytest tests/backends/test_tier_hbm.py tests/api/test_transformer.py $(PYTEST_FLAGS)
	PINFOLD_DEVICE=cuda $(BIN)/python -m benchmarks first_token --write docs/performance.md

# Whole engines on a cluster, in an environment of their own: 4 GB and half an hour (docs/engines/README.md).
engines:
	PYTHON=$(PYTHON) tests/engines/run

lint: $(STAMP)
	$(BIN)/ruff check .

types: $(STAMP)
	$(BIN)/mypy
	$(BIN)/pyright --pythonpath $(BIN)/python

# The explorer's fast worlds, complete for their budgets; then each of them with each seeded fault that it names.
explore: $(STAMP)
	$(BIN)/pinfold check --all --jobs 2 $(CHECK_FLAGS)
	$(BIN)/pinfold check --all --mutants --jobs 2 $(CHECK_FLAGS)

# All of what CI does, in its order.
check:
	bash .ci/run

# All worlds of the explorer, the deep ones too; goes on where it was stopped, and writes its section of specs/results.md.
check-full: $(STAMP)
	$(BIN)/pinfold check --all --deep --jobs 2 --write-results specs/results.md $(CHECK_FLAGS)

# Every row of the table against every record-level invariant, for all sizes (specs/results.md).
prove: $(STAMP)
	$(BIN)/python -m proofs.run $(PROVE_FLAGS)

# The TLA+ model, checked by TLC and bound to the machines (specs/tla.md). Needs Java; TLC comes out of a pinned wheel.
spec: $(STAMP)
	$(BIN)/python specs/bind $(SPEC_FLAGS)

# Seeded faults (specs/mutants.md): each under its two quickest known killers, or every one under every check. Then each guard
# of the shells, and each mended defect planted again, under the test that must notice.
mutants: $(STAMP)
	$(BIN)/python -m tests.mutants $(MUTANT_FLAGS)
	$(BIN)/python -m tests.mutation.guards

mutants-full: $(STAMP)
	$(BIN)/python -m tests.mutants --deep --write $(MUTANT_FLAGS)

# Every small change of the code that the tests should notice, one at a time (specs/mutation.md); goes on where it stopped.
mutation: $(STAMP)
	@$(BIN)/python -m tests.mutation $(MUTATION_FLAGS)

# A bug finder beside the tests: properties of pure functions on symbolic numbers (tests/core/test_symbolic.py).
find: $(STAMP)
	$(BIN)/python -m pytest -m nightly tests/core/test_symbolic.py $(FIND_FLAGS)

# Ours beside redis, etcd and others, by turns in one run: ten minutes on two idle cores; BENCH_FLAGS="--quick" takes two.
bench: $(VENV)/.bench
	$(BIN)/python -m benchmarks $(BENCH_FLAGS)

$(VENV)/.bench: $(STAMP)
	$(PIP) --no-build-isolation --editable '.[bench]'
	@touch $@

# The playground (docs/learn/play): fetches Python in WebAssembly beside the page, and says how to open it. Needs node and npm.
play: $(STAMP)
	mkdir -p build/play && cp docs/learn/play/package.json build/play
	npm install --prefix build/play --no-package-lock --no-audit --no-fund --loglevel error
	$(BIN)/python docs/learn/play/build.py
	node docs/learn/play/compile.mjs
	@du --apparent-size --block-size=MB --total docs/learn/play/files | tail -n 1
	@echo "To open it: $(BIN)/python -m http.server --bind 127.0.0.1 --directory docs/learn/play"

# The site, in build/site: a page in no menu, a dead link or a dead anchor stops it. With the playground, if `make play` has run.
docs: $(VENV)/.docs
	$(BIN)/python docs/site.py
	$(BIN)/zensical build --clean --strict

$(VENV)/.docs: $(STAMP)
	$(PIP) --no-build-isolation --editable '.[docs]'
	@touch $@

# The packages in dist/, and the wheel tried away from this tree, in an environment that is made as deploy/Containerfile makes one.
release: $(STAMP)
	rm -rf dist build/release
	$(BIN)/python -c "from setuptools.build_meta import build_sdist, build_wheel; build_sdist('dist'); build_wheel('dist')"
	mkdir -p build/release
	cp dist/*.whl constraints.txt build/release
	sed -n 's|/opt/pinfold|$(CURDIR)/build/release|g; s|^RUN python3|$(PYTHON)|p' deploy/Containerfile | sh -ex
	cd build/release && bin/pinfold demo --requests 60
	@ls -l dist

clean:
	rm -rf .venv .venv-newest build dist *.egg-info .hypothesis .mypy_cache .pytest_cache .ruff_cache
	rm -rf .cache docs/learn/play/files
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
