# Start with `make demo` and `make test`. `make help` lists all targets, from the comments that start with ## and ###.
# Needs only make, git and Python 3.15 or newer; `make PYTHON=python3.15 setup` chooses another Python.

PYTHON ?= python3
VENV   := .venv
# Pinned dependency versions; CONSTRAINTS= installs the latest.
CONSTRAINTS := constraints.txt
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
PIP    := $(BIN)/python -m pip install --quiet --disable-pip-version-check $(CONSTRAINTS:%=--constraint %)

# Tests start hundreds of processes. Without cached bytecode, each would compile pinfold again.
unexport PYTHONDONTWRITEBYTECODE

# Extra arguments, as in `make test PYTEST_FLAGS="-x -k lease"`.
PYTEST_FLAGS ?=
DEMO_FLAGS   ?=
SOAK_FLAGS   ?=
MONTH_FLAGS  ?=
BENCH_FLAGS  ?=
PROVE_FLAGS  ?=
SPEC_FLAGS   ?=
CHECK_FLAGS  ?=
MUTANT_FLAGS ?=
FIND_FLAGS ?=
GPU_FLAGS ?=
PARTS ?=

### Getting started
.PHONY: setup demo demo-transformers help clean

## Create .venv with all extras except torch, transformers, docs and bench
setup: $(STAMP)

IS_CURRENT := 'import sys; sys.exit(sys.version_info < (3, 15))'

# Reinstall only when one of these files changes.
$(STAMP): pyproject.toml $(CONSTRAINTS)
	@$(PYTHON) -c $(IS_CURRENT) 2>/dev/null || { \
	  echo "This needs Python 3.15 or newer, but '$(PYTHON)' is older or missing: try 'make PYTHON=python3.15 setup'." >&2; exit 1; }
	@test ! -e $(BIN)/python || $(BIN)/python -c $(IS_CURRENT) || { \
	  echo "$(VENV) was made with a Python older than 3.15: delete that folder, and try again." >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { \
	  echo "'$(PYTHON)' cannot create virtual environments: install its venv module (on Debian: apt install python3-venv)." >&2; exit 1; }
	@test -L pinfold/core || { \
	  echo "pinfold/core is not a symbolic link: clone again with 'git -c core.symlinks=true clone'." >&2; exit 1; }
	$(BIN)/python -m pip --version >/dev/null 2>&1 || $(PYTHON) -m venv $(VENV)
	$(PIP) 'setuptools>=77'
	$(PIP) --no-build-isolation --no-compile --editable '.[all]'
	@# pip would compile on one core. Like pip, ignore files that do not compile.
	@$(BIN)/python -W ignore -m compileall -qq -j 0 $(VENV)/lib || true
	@touch $@

## Run a local cluster under faults
demo: $(STAMP)
	$(BIN)/pinfold demo $(DEMO_FLAGS)

## Time the README's transformers example, then Gemma 3, Qwen3.5, a batch, images and beams
demo-transformers: transformers
	$(BIN)/python -m benchmarks.transformers_prefix
	$(BIN)/python -m benchmarks.transformers_models
	$(BIN)/python -m benchmarks.transformers_calls

## List the targets
help:
	@awk '/^### / { print "\n" substr($$0, 5) } /^## / { text = substr($$0, 4) } \
	  /^[a-z-]+:/ { sub(/:.*/, ""); printf "  %-18s %s\n", $$0, text; text = "" }' Makefile

## Remove environments and build output
clean:
	rm -rf .venv .venv-newest build dist *.egg-info .hypothesis .mypy_cache .pytest_cache .ruff_cache
	rm -rf .cache docs/learn/play/files
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

### Checking a change
.PHONY: test test-extended test-stalled format lint types check

# One worker runs a whole file, so that its fixtures are built once.
PYTEST := $(BIN)/python -m pytest --numprocesses auto --dist loadfile --no-loadscope-reorder

## Run the product's tests, or the paths in PYTEST_FLAGS
# tests/suites.py divides the tests between this target and the next.
test: $(STAMP)
	$(PYTEST) --suite=product $(PYTEST_FLAGS)

## Run all other tests: the tools', most with real processes, and the long ones
# SLOW= skips those marked `slow`.
SLOW := --slow
test-extended: $(STAMP)
	$(PYTEST) --suite=extended $(SLOW) $(PYTEST_FLAGS)

## Run the product's tests and those with real processes while they stall, as on a busy host
# They mostly wait, so there are more workers than cores.
test-stalled: $(STAMP)
	$(PYTEST) --numprocesses 12 --stall --slow $(PYTEST_FLAGS)

## Format the code, and wrap the prose
format: $(STAMP)
	$(BIN)/ruff check --select I --fix .
	$(BIN)/ruff format .
	$(BIN)/python docs/wrap.py

## Run ruff and import-linter, and check that the prose is wrapped
lint: $(STAMP)
	code=0; \
	$(BIN)/ruff format --check . || code=1; \
	$(BIN)/ruff check . || code=1; \
	$(BIN)/python docs/wrap.py --check || code=1; \
	$(BIN)/lint-imports --no-cache && exit $$code

## Run mypy and pyright
types: $(STAMP)
	code=0; \
	$(BIN)/mypy || code=1; \
	$(BIN)/pyright --pythonpath $(BIN)/python && exit $$code

## Run everything that CI runs
check:
	bash .ci/run

### Releasing
.PHONY: check-release nightly release newest

## Run the checks of every release, or the parts in PARTS; resumable (CONTRIBUTING.md)
check-release:
	bash .ci/release $(PARTS)

## Run its parts worlds, swarm, mutants, long-tests and cuda
nightly:
	bash .ci/release worlds swarm mutants long-tests cuda

## Build the packages in dist/, and test the wheel
# The test's environment is created as in deploy/Containerfile.
release: $(STAMP)
	rm -rf dist build/release
	$(BIN)/python -c "from setuptools.build_meta import build_sdist, build_wheel; build_sdist('dist'); build_wheel('dist')"
	mkdir -p build/release
	cp dist/*.whl constraints.txt build/release
	sed -n 's|/opt/pinfold|$(CURDIR)/build/release|g; s|^RUN python3|$(PYTHON)|p' deploy/Containerfile | sh -ex
	cd build/release && bin/pinfold demo --requests 60
	@ls -l dist

## Test the latest dependencies and engines, and propose a new constraints.txt
newest:
	rm -rf .venv-newest
	$(MAKE) --no-print-directory VENV=.venv-newest CONSTRAINTS= setup .venv-newest/.docs .venv-newest/.bench
	@{ sed -n '/^#/p' constraints.txt; .venv-newest/bin/python -m pip freeze --all --exclude-editable | grep -v '^pip=='; } > .venv-newest/constraints.txt
	@diff --unified=0 constraints.txt .venv-newest/constraints.txt || \
	  echo "If the checks below pass: cp .venv-newest/constraints.txt constraints.txt, and explain the update in the commit."
	@$(MAKE) --no-print-directory --keep-going VENV=.venv-newest CONSTRAINTS= lint types test test-extended; checks=$$?; \
	  tests/engines/run --latest && exit $$checks

### Verification (specs/verification.md)
.PHONY: explore explore-share explore-deep check-full swarm new-seeds prove spec mutants mutants-full find

## Model-check the fast worlds with a coverage floor, and then their mutants
# QUICK=1 leaves out the coverage, here and in `make swarm`, and the mutants, which `make test-extended` also runs.
explore: $(STAMP)
	$(BIN)/pinfold check --all --jobs 2 $(if $(QUICK),,--coverage 92) $(CHECK_FLAGS)
	$(if $(QUICK),,$(BIN)/pinfold check --all --mutants --jobs 2 $(CHECK_FLAGS))

## Model-check the share of the fast worlds that follows from the commit
explore-share: $(STAMP)
	$(BIN)/python -m tests.support.world_share --jobs 2 $(CHECK_FLAGS)

## Model-check only the deep worlds; resumable
explore-deep: $(STAMP)
	$(BIN)/pinfold check --deep $(CHECK_FLAGS)

## Model-check all worlds, also the deep ones; resumable
RESULTS_PAGE ?=
check-full: $(STAMP)
	$(BIN)/pinfold check --all --deep $(RESULTS_PAGE:%=--write-results %) $(CHECK_FLAGS)

## Simulate random subsets of all features and faults with a coverage floor, calls, and the fixed seeds
# QUICK=1 also leaves out the fixed seeds, and most seeds of the profile calls.
SWARM_SEEDS := 60..129
CALL_SEEDS := $(if $(QUICK),0..19,0..199)
swarm: $(STAMP)
	$(BIN)/pinfold simulate --profile swarm --seeds $(SWARM_SEEDS) --jobs 2 $(if $(QUICK),,--coverage 95)
	$(BIN)/pinfold simulate --profile calls --seeds $(CALL_SEEDS) --jobs 2
	$(if $(QUICK),,$(BIN)/python -m tests.verify.seeds fixed)

## Simulate this version's new seeds once, and require a diagnosis of each failure; resumable
new-seeds: $(STAMP)
	$(BIN)/python -m tests.verify.seeds new

## Prove that every transition preserves every record-level invariant
prove: $(STAMP)
	$(BIN)/python -m proofs.runs
	$(BIN)/python -m proofs.run $(PROVE_FLAGS)

## Check the TLA+ model, and compare it with the code; needs Java
# TLC comes from a pinned wheel.
spec: $(STAMP)
	$(BIN)/python specs/bind $(SPEC_FLAGS)

## Apply each listed bug, and require its killer to fail
mutants: transformers
	$(BIN)/python -m tests.mutants $(MUTANT_FLAGS)

## The same, and require each killer to pass on the unchanged code
mutants-full: transformers
	$(BIN)/python -m tests.mutants --full $(MUTANT_FLAGS)

## Search pure functions for bugs with symbolic inputs
find: $(STAMP)
	$(BIN)/python -m pytest -m nightly tests/core/test_symbolic.py $(FIND_FLAGS)

### Engines and GPUs
.PHONY: torch transformers engines cuda gpu

## Install CPU-only torch, for the tensor and HBM tier tests
# If pip finds only the CUDA build (3 GB), they are skipped, unless ANY_TORCH=1 accepts that build.
TORCH := torch==2.16.0
torch: $(STAMP)
	@if $(BIN)/python -c 'import torch' 2>/dev/null; then :; \
	elif [ -n "$(ANY_TORCH)" ] || $(BIN)/python -m pip install --dry-run --quiet --no-deps --report - $(TORCH) 2>/dev/null | grep -q '+cpu"'; \
	then $(PIP) $(TORCH); else echo "no CPU build of torch found: tests that need it will be skipped (ANY_TORCH=1 installs the CUDA build, 3 GB)"; fi

## Also install transformers, PEFT, bitsandbytes, Pillow, Triton and two models (1 GB)
# PEFT depends on torch, so without this check pip could fetch the CUDA build.
# The hub's client fails if the environment sets its timeout above 24 days.
transformers: torch
	@$(BIN)/python -c 'import torch' 2>/dev/null || { echo "Install torch first into $(VENV): PyTorch's installation guide lists the builds." >&2; exit 1; }
	$(PIP) --no-build-isolation --editable '.[transformers]' transformers==5.27.1 peft==0.22.0 bitsandbytes==0.51.0 pillow==13.1.0 \
	  'triton==3.9.0; sys_platform == "linux"'
	HF_HUB_DISABLE_TELEMETRY=1 HF_HUB_ETAG_TIMEOUT=300 $(BIN)/python -c "from huggingface_hub import snapshot_download as get; \
	[get(f'HuggingFaceTB/{name}-Instruct', allow_patterns=['*.json', '*.txt', 'model.safetensors']) for name in ('SmolLM2-135M', 'SmolVLM-256M')]"

## Test real inference engines in a separate environment (4 GB)
# ENGINE_PYTHON: a Python that all engines support. TORCH_INDEX: a package index with CPU builds of torch.
engines:
	tests/engines/run

## Test the CUDA builds on a stand-in runtime, after `make engines`; needs gcc
# Installs 1.2 GB more.
cuda:
	tests/engines/cuda/run

## Test on a GPU, and compare with no cache and with vLLM's offloading; downloads no model
# PARTS="hits exact" selects parts; GPU_FLAGS=--help lists them.
gpu:
	@PYTHON=$(PYTHON) tests/engines/cuda/run_on_gpu $(PARTS) $(GPU_FLAGS)

### Long runs and benchmarks
.PHONY: soak month alerts bench comparison

## Run a cluster under continuous faults for 20 minutes (docs/chaos.md)
# SOAK_FLAGS="--minutes 120 --seed 7"
soak: $(STAMP)
	$(BIN)/pinfold soak $(SOAK_FLAGS)

## Run a month of routine work on a site under load; needs etcd, weed and openssl
# MONTH_FLAGS="drain keys"
month: $(STAMP)
	$(BIN)/python -m tests.month $(MONTH_FLAGS)
	$(if $(MONTH_FLAGS),,$(BIN)/python -m tests.links)

## Replay the chaos kit's faults through the alerting rules
alerts: $(STAMP)
	$(BIN)/python -m tests.alerts

## Compare with Redis, Mooncake Store and fio (docs/performance.md)
# BENCH_FLAGS="--quick" is shorter.
bench: $(VENV)/.bench
	$(BIN)/python -m benchmarks $(BENCH_FLAGS)

## Compare with the last release on this version's drawn work; needs `make engines`; resumable
comparison: $(STAMP)
	$(BIN)/python -m benchmarks.comparison

$(VENV)/.bench: $(STAMP)
	$(PIP) --no-build-isolation --editable '.[bench]'
	@touch $@

### Documentation and generated files
.PHONY: play reference manifests docs

## Build the browser playground; needs Node.js 26 and npm
play: $(STAMP)
	mkdir -p build/play && cp docs/learn/play/package.json build/play
	npm install --prefix build/play --no-package-lock --no-audit --no-fund --loglevel error
	$(BIN)/python docs/learn/play/build.py
	node docs/learn/play/compile.mjs
	@du --apparent-size --block-size=MB --total docs/learn/play/files | tail -n 1
	@echo "To open it: $(BIN)/python -m http.server --bind 127.0.0.1 --directory docs/learn/play"

## Regenerate docs/reference/ and the README's plot
# Needed after a change to a public docstring, command, setting, metric or error.
reference: $(STAMP)
	$(BIN)/python docs/generate.py
	$(BIN)/python -m benchmarks.readme_plot

## Regenerate deploy/kubernetes/ and deploy/ha/directories.yml from the chart; needs helm
manifests:
	$(PYTHON) deploy/generate.py

## Build the site in build/site, and check its links; needs npm
# Includes the playground if `make play` has run. docs/search.js ranks the search results.
MERMAID := 13.0.0
LUNR := 2.3.9
IFRAME_WORKER := 1.0.4
docs: $(VENV)/.docs build/mermaid-$(MERMAID).tgz build/lunr-$(LUNR).tgz build/iframe-worker-$(IFRAME_WORKER).tgz
	$(BIN)/python docs/site.py
	tar -xzf build/mermaid-$(MERMAID).tgz -C build/pages --strip-components=2 package/dist/mermaid.min.js
	tar -xzOf build/iframe-worker-$(IFRAME_WORKER).tgz package/shim/index.js > build/pages/iframe-worker.js
	$(BIN)/zensical build --clean --strict
	tar -xzOf build/lunr-$(LUNR).tgz package/lunr.min.js | cat - docs/search.js > "$$(ls build/site/assets/javascripts/workers/search.*.js)"

build/lunr-$(LUNR).tgz:
	mkdir -p build && npm pack --silent --pack-destination build lunr@$(LUNR)

build/iframe-worker-$(IFRAME_WORKER).tgz:
	mkdir -p build && npm pack --silent --pack-destination build iframe-worker@$(IFRAME_WORKER)

# The site serves Mermaid itself, so that diagrams render offline.
build/mermaid-$(MERMAID).tgz:
	mkdir -p build && npm pack --silent --pack-destination build mermaid@$(MERMAID)

$(VENV)/.docs: $(STAMP)
	$(PIP) --no-build-isolation --editable '.[docs]'
	@touch $@
