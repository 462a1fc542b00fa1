# `make docs`: the README, everything in docs/ and specs/, and the API docstrings, as one site.
# docs/site.py gathers the pages; a page that is in no menu, a dead link or a dead anchor stops the build.
site_name: pinfold
docs_dir: build/pages
site_dir: build/site
use_directory_urls: false # so that the site can be read from a folder, without a server

theme:
  name: material
  font: false # nothing is fetched from elsewhere
  features: [navigation.tabs, navigation.top, search.highlight, content.code.copy]
  palette:
    # The theme stores the first choice. Only this entry keeps following the system.
    - { media: "(prefers-color-scheme)", toggle: { icon: material/brightness-auto, name: Use the light theme } }
    - { media: "(prefers-color-scheme: light)", scheme: default, primary: white, toggle: { icon: material/brightness-7, name: Use the dark theme } }
    - { media: "(prefers-color-scheme: dark)", scheme: slate, primary: black, toggle: { icon: material/brightness-4, name: Follow the system's theme } }

extra_css: [docs/site.css]
extra_javascript: [docs/highlight.js]
extra:
  polyfills: [iframe-worker.js] # runs the search in a folder; the plugin `offline` would fetch it from elsewhere

nav:
  - Home: README.md
  - Guide:
      - docs/install.md
      - docs/architecture.md
      - docs/engines/vllm.md
      - docs/engines/others.md
      - docs/engines/transformers.md
      - docs/engines/identity.md
      - docs/client.md
      - docs/embedding.md
      - docs/core.md
      - docs/backends.md
      - docs/chaos.md
      - docs/operations/deployment.md
      - docs/operations/planning.md
      - docs/operations/capacity.md
      - docs/operations/security.md
      - docs/operations/recovery.md
      - docs/operations/monitoring.md
      - docs/performance.md
  - Reference:
      - docs/reference/python.md
      - docs/reference/cli.md
      - docs/reference/configuration.md
      - docs/reference/metrics.md
      - docs/reference/errors.md
      - docs/reference/limits.md
      - docs/reference/testing.md
      - docs/reference/core.md
      - docs/reference/messages.md
      - docs/reference/worlds.md
  - Learn:
      - docs/learn/README.md
      - docs/tour.md
      - docs/learn/0_protocol.md
      - docs/learn/1_machine.md
      - docs/learn/2_life.md
      - docs/learn/3_holds.md
      - docs/learn/4_moves.md
      - docs/learn/5_late.md
      - docs/learn/6_crashes.md
      - docs/learn/7_proof.md
      - docs/learn/8_lock.md
      - docs/learn/9_liveness.md
      - docs/learn/own_machine.md
      - docs/learn/checks.md
      - docs/learn/play.md
  - Specification:
      - specs/README.md
      - specs/glossary.md
      - specs/protocol.md
      - specs/data_path.md
      - specs/kv_paths.md
      - specs/client.md
      - specs/embedding.md
      - specs/engines.md
      - specs/vllm.md
      - specs/sglang.md
      - specs/transformers.md
      - specs/capacity.md
      - specs/traces.md
      - specs/lifecycle.md
      - specs/invariants.md
      - specs/failure_model.md
      - specs/why.md
      - specs/compatibility.md
      - specs/verification.md
      - specs/scenarios.md
      - specs/explorer.md
      - specs/simulator.md
      - specs/history.md
      - specs/tla.md
      - specs/mutants.md
      - specs/results.md
  - Project:
      - CONTRIBUTING.md
      - CHANGELOG.md

plugins:
  - search
  - offline
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: null # they are Markdown
            show_root_heading: true
            show_source: false
            show_if_no_docstring: true
            filters: ["!^_", "!^test_", "^__init__$"]
            members_order: source
            heading_level: 3
            separate_signature: true
            show_signature_annotations: true

markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - tables
  - toc: { permalink: true }
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }
