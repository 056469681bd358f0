site_name: gala-mpi
site_description: Deep reinforcement learning on a cluster by asynchronous gossip over one-sided MPI
docs_dir: docs
site_dir: build/site
strict: true
theme:
  name: material
  font: false
  features: [navigation.sections, navigation.top, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}
nav:
  - Home: index.md
  - Getting started: getting-started.md
  - How gossip works: how-gossip-works.md
  - Reference:
      - Configuration: reference/configuration.md
      - Metrics: reference/metrics.md
      - Exit codes: reference/exit-codes.md
  - On a cluster:
      - Clusters: clusters.md
      - Troubleshooting: troubleshooting.md
      - Compatibility: compatibility.md
      - Runs that survive: survival.md
  - Guides:
      - A task of your own: own-task.md
      - Policies and algorithms: policies.md
      - Reading a run: reading-a-run.md
      - Runs in other tools: other-tools.md
      - Using a policy: using-a-policy.md
  - Library:
      - Gossip in your own loop: library.md
      - API: reference/library.md
  - Results:
      - Overview: results/index.md
      - Pong and CartPole: results/learning.md
      - Learning beside stable-baselines3: results/quality.md
      - Presets beside published returns: results/presets.md
      - Why networks died: results/evidence.md
      - Pong on 32 ranks: results/32-ranks.md
      - The epsilon-ball: results/epsilon-ball.md
      - Robustness as simulators are added: results/robustness.md
      - The default preset: results/default-preset.md
      - Steps and seconds to a level: results/time-to-level.md
      - Other rules of mixing: results/mixing.md
      - Learning in bfloat16: results/precision.md
      - Throughput: results/throughput.md
      - Speed beside other programs: results/peers.md
      - Exchange and scaling:
          - An exchange, beside memcpy and all-reduce: results/exchange.md
          - Two hosts: results/two-hosts.md
          - Ranks that are held up: results/held-up.md
          - From 8 ranks to 4,096: results/scaling.md
          - The board: results/board.md
          - 256 ranks on two cores: results/256-ranks.md
          - Start-up and memory: results/start-up.md
      - Topologies compared: results/topologies.md
      - Soaks: results/soaks.md
  - Project:
      - Design decisions: decisions.md
      - Developing: developing.md
markdown_extensions:
  - admonition
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
hooks: [docs/hooks.py]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            show_root_heading: true
            show_root_full_path: false
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_source: false
            docstring_style: null
            members_order: source
validation:
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}
  nav: {omitted_files: warn, not_found: warn}
