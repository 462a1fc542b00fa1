"""Generate the plain Kubernetes manifests from the Helm chart: `make manifests`. Needs helm."""

import subprocess
from pathlib import Path

DEPLOY = Path(__file__).resolve().parent
MANIFESTS = {
    "kubernetes/directory.yml": ("directory.yml", 1),
    "kubernetes/nodes.yml": ("nodes.yml", 1),
    "ha/directories.yml": ("directory.yml", 2),
}
"""The template and the number of directories of each file."""
HEADER = "# Generated from deploy/helm by `make manifests`. See docs/operations/deployment.md.\n"


def render_manifest(name: str) -> str:
    template, directories = MANIFESTS[name]
    command = ["helm", "template", "pinfold", str(DEPLOY / "helm"), "--set-json=cells=[]"]
    command += [f"--set=directory.replicas={directories}", f"--show-only=templates/{template}"]
    text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    lines = [line for line in text.splitlines() if line and not line.startswith("# Source:")]
    documents = ("\n".join(lines) + "\n").split("---\n")[1:]
    return HEADER + "---\n".join(sorted(documents, key=lambda each: "policy/v1" in each))


if __name__ == "__main__":
    for name in MANIFESTS:
        (DEPLOY / name).write_text(render_manifest(name))
