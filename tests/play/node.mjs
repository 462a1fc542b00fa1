// Runs the playground's files in WebAssembly under Node.js and prints the results as JSON.
// tests/project/test_play.py compares them with native Python's.
import { readFileSync } from "node:fs";
import { loadPyodide } from "../../build/play/node_modules/pyodide/pyodide.mjs";

const file = (name) => new URL(`../../docs/learn/play/files/${name}`, import.meta.url).pathname;
const python = await loadPyodide({ stdLibURL: file("python_stdlib.zip") });
python.unpackArchive(new Uint8Array(readFileSync(file("pinfold.tar.xz"))).buffer, "xztar");
python.runPython(`
import json
from pinfold.verify.playground import page
for world, bugs in page.BUGS_BY_WORLD.items():  # more worlds than the page caches
    for bug in bugs:
        page.describe_position(world, bug, [0], 1)
search = lambda bug: json.loads(page.find_counterexample("held_group", bug, [], lambda count: True))
outcomes = {bug: search(bug)[-1]["outcome"] for bug in ["", *page.BUGS_BY_WORLD["held_group"]]}
`);
// The page does not ship the simulator, so the determinism comparison needs the remaining sources.
python.unpackArchive(new Uint8Array(readFileSync(new URL("../../build/play/sources.zip", import.meta.url))).buffer, "zip");
console.log(python.runPython(`
import importlib
importlib.invalidate_caches()
from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.simulator import simulate

checked = check_world(load_world("held_group"))
run = simulate(7, steps=60, profile="calm")
shown = [page.describe_position("move", "", [0] * steps, steps) for steps in range(12)]
json.dumps({
    "states": checked.states, "steps": checked.transitions, "digest": run.digest, "outcomes": outcomes,
    "shown": [json.loads(one) for one in shown],
})
`));
