// Runs the playground's files in WebAssembly under Node.js and prints the results as JSON.
// tests/project/test_play.py compares them with native Python's.
import { readFileSync } from "node:fs";
import { loadPyodide } from "../../build/play/node_modules/pyodide/pyodide.mjs";

const file = (name) => new URL(`../../docs/learn/play/files/${name}`, import.meta.url).pathname;
const python = await loadPyodide({ stdLibURL: file("python_stdlib.zip") });
python.unpackArchive(new Uint8Array(readFileSync(file("pinfold.tar.xz"))).buffer, "xztar");
python.runPython(`
import json, play
for world, faults in play.WORLDS.items():  # more worlds than the page caches
    for fault in faults:
        play.describe_state_after(world, fault, 0)
outcomes = {fault: json.loads(play.find_counterexample("held_group", fault))["outcome"] for fault in ["", *play.WORLDS["held_group"]]}
`);
// The page does not ship the simulator, so the determinism comparison needs the remaining sources.
python.unpackArchive(new Uint8Array(readFileSync(new URL("../../build/play/sources.zip", import.meta.url))).buffer, "zip");
console.log(python.runPython(`
import importlib, time
importlib.invalidate_caches()
from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.simulator import simulate

checked = check_world(load_world("held_group"))
run = simulate(7, steps=60, profile="calm")
begun = time.perf_counter()
shown = [play.describe_state_after("move", "", *[0] * steps) for steps in range(12)]
json.dumps({
    "states": checked.states, "steps": checked.transitions, "digest": run.digest, "outcomes": outcomes,
    "shown": [json.loads(one) for one in shown], "click_ms": round((time.perf_counter() - begun) * 1000 / len(shown), 1),
})
`));
