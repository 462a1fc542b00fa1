# Runs named steps, also in the background, and goes on after a failure. Sourced by `run` and `release`.
#
# The caller must not use `set -e`, or call `step` in a condition: bash would then ignore errors inside the step's functions.

scratch="$(mktemp -d)"
results="$scratch/results"
touch "$results"
declare -A lanes=()

clean_up() {
  for group in "${lanes[@]}"; do kill -- "-$group" 2>/dev/null; done
  rm -rf "$scratch"
}
trap clean_up EXIT
# A step may turn Ctrl-C into an ordinary failure, which alone would only start the next step.
trap 'exit 130' INT

run_make() { make --no-print-directory "$@"; }

# step NAME COMMAND...: run a command under a heading, and record its outcome, duration and CPU time.
step() {
  local name="$1" started=$SECONDS outcome=passed usage="$scratch/usage.$BASHPID"
  printf '\n== %s (at minute %d)\n' "$name" $((SECONDS / 60))
  # In a subshell, `times` leaves out the lanes that end meanwhile.
  (
    (set -eo pipefail; "${@:2}")
    code=$?
    times >"$usage"
    exit $code
  )
  [ $? -eq 0 ] || outcome=FAILED
  printf '%s %5d s %5d CPU s  %s\n' "$outcome" $((SECONDS - started)) "$(sum_times "$usage")" "$name" | tee -a "$results"
}

# Add up the user and system times in the output of `times`, such as `1m2.345s 0m0.678s`.
sum_times() { tr ',ms' '.  ' <"$1" | awk '{ total += 60 * ($1 + $3) + $2 + $4 } END { printf "%d", total + 0.5 }'; }

# start_lane FUNCTION NICENESS: run a function's steps in the background.
start_lane() {
  # Job control gives the lane a process group to kill. `setsid` would too, but Linux applies niceness only within a session.
  set -m
  (set +m; renice -n "$2" -p $BASHPID >/dev/null; "$1") </dev/null >"$scratch/$1.log" 2>&1 &
  lanes[$1]=$!
  set +m
}

# finish_lane FUNCTION: wait for a lane, and print its output.
finish_lane() {
  wait "${lanes[$1]}" || echo "FAILED          $1 ended early" >>"$results"
  unset "lanes[$1]"
  cat "$scratch/$1.log"
}

# List all steps, the failed ones last, and fail if there are any.
report_steps() {
  printf '\n== summary after %d min %d s\n' $((SECONDS / 60)) $((SECONDS % 60))
  grep -v '^FAILED' "$results"
  ! grep '^FAILED' "$results"
}
