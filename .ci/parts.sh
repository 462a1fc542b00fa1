# The long checks, in parts. Sourced by `release`. CONTRIBUTING.md says which change needs which part.
#
# `check_NAME` runs a part. It is repeated after a change to that function, to the Makefile outside its comments, to
# constraints.txt or pyproject.toml, or to what the part declares:
#
#   files PATTERN...        These files. A `!` excludes files, and one `*` matches no slash.
#   code_blocks PATTERN...  The code blocks of these pages.
#   uses_version            The version number, which the other parts ignore.

parts=()
declare -A files_of=() code_blocks_of=() is_versioned=()
part() { parts+=("$1"); }
files() { files_of[${parts[-1]}]+=" $*"; }
code_blocks() { code_blocks_of[${parts[-1]}]+=" $*"; }
uses_version() { is_versioned[${parts[-1]}]=yes; }

# 200 swarm seeds and 400 of the profile `calls`, which the version selects.
part new-seeds
files 'tests/verify/*seeds.*'
uses_version
check_new_seeds() { run_make new-seeds; }

# Drawn cells and vLLM workloads beside the last release. The version selects them.
part comparison
files core/ backends/ transport/ pinfold/ '!pinfold/verify/' '!pinfold/workloads/' benchmarks/
files tests/engines/{helpers,modelless}.py tests/verify/seeds.py specs/compatibility.md
code_blocks docs/engines/
uses_version
check_comparison() {
  tests/engines/run --quick --version  # only installs the engines
  run_make comparison
}

# `make check`, whose tests also read the prose and the Makefile's comments.
part ci
files '**'
uses_version
check_ci() { bash .ci/run; }

# `make release`.
part package
files MANIFEST.in README.md LICENSE deploy/Containerfile
uses_version
check_package() { run_make release; }

# The etcd tests with a current etcd; CI uses Debian stable's.
part etcd
files backends/metadata/ pinfold/processes/ pinfold/loops/directory/ tests/backends/etcd/
check_etcd() {
  tests/backends/etcd/fetch_newer
  PATH="$PWD/build/etcd/bin:$PATH" run_make test PYTEST_FLAGS="--slow tests/backends/etcd"
}

# The tests marked `slow` or `nightly`, except the engines'. They include failovers with etcd, the chart, all releases before
# the last, more examples of each message type, and ten minutes of fuzzing a node's streams.
part long-tests
files core/ backends/ transport/ pinfold/ deploy/ examples/ benchmarks/ tests/ '!tests/engines/' '!tests/mutants/'
files '!tests/verify/fixed_seeds.txt' specs/compatibility.md
code_blocks '**/*.md'
check_long_tests() {
  add_tools_to_path
  install_debian_tools
  install_conda_tools
  run_make transformers test PYTEST_FLAGS="tests --ignore=tests/engines --slow --require-traces -m 'slow or nightly'"
}

# All fast worlds, with their floor on statement coverage.
part worlds
files core/ pinfold/verify/ '!pinfold/verify/simulator/' specs/worlds/
check_worlds() { run_make explore; }

# The fault soak, for one hour, on a SeaweedFS bucket that fails at times.
part soak
files core/ backends/ transport/ pinfold/ '!pinfold/engines/' '!pinfold/verify/'
files tests/soak.py tests/support/seaweed.py
check_soak() {
  add_tools_to_path
  install_conda_tools
  run_make setup
  .venv/bin/python -m tests.soak --minutes 60 --seed 7 --faults all
}

# Every release runs the parts above, in this order. The others run only by name.
release_parts=("${parts[@]}")

# All engine tests, with the quarter of the differential seeds that the version selects.
part engines
files pinfold/engines/ pinfold/client/ backends/tensors.py examples/ tests/engines/ specs/compatibility.md
code_blocks README.md docs/embedding.md docs/engines/ docs/operations/planning.md
check_engines() {
  has etcd || install_debian_tools
  run_make engines
}

# `make test-stalled`: `make test` and the tests with real processes, while they and their servers stall.
part stalls
files core/ backends/ transport/ pinfold/ tests/ '!tests/engines/' '!tests/mutants/' '!tests/verify/fixed_seeds.txt'
check_stalls() {
  add_tools_to_path
  install_debian_tools
  install_conda_tools
  run_make transformers test-stalled
}

# The swarm, with its floor on statement coverage; 200 seeds of the profile `calls`; the fixed seeds.
part swarm
files core/ backends/ transport/ pinfold/ '!pinfold/engines/' '!pinfold/workloads/' 'tests/verify/*seeds.*'
check_swarm() { run_make swarm; }

# The symbolic proofs.
part proofs
files proofs/ core/{ids,runs,evolve}.py core/directory/invariants.py core/directory/state/records.py
files core/directory/records/{table,transitions,members}.py
check_proofs() { run_make prove; }

# The TLA+ checks.
part tla
files core/ 'specs/pinfold*' specs/bind/
check_tla() {
  has java || install_debian_tools
  run_make spec
}

# The listed mutants, and their killers on the unchanged code.
part mutants
files core/ backends/ transport/ pinfold/client/ pinfold/loops/ pinfold/verify/ specs/worlds/ tests/ '!tests/engines/' '!tests/project/'
files '!tests/verify/'
code_blocks docs/embedding.md docs/reference/
check_mutants() { run_make mutants-full; }

# The CUDA builds on a stand-in runtime.
part cuda
files pinfold/engines/ pinfold/client/ pinfold/embed/ backends/tensors.py backends/tiers/hbm.py tests/engines/
files tests/client/test_cuda.py tests/client/test_tensors.py tests/backends/test_tier_hbm.py docs/engines/
files specs/compatibility.md
code_blocks docs/embedding.md
check_cuda() {
  tests/engines/run --quick --version  # only installs the engines
  run_make cuda
}

# The deep worlds. specs/explorer.md has their time and memory.
part deep-worlds
files core/ pinfold/verify/ '!pinfold/verify/simulator/' specs/worlds/
check_deep_worlds() { run_make explore-deep; }
