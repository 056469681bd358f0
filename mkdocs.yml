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
  - Start:
      - Getting started: getting-started.md
      - Your own environment: own-task.md
      - A Fortran solver, from source to control: film.md
      - A Modelica plant, from model to controller: water-heater.md
      - Choosing algorithm, ranks and budget: choosing.md
      - From stable-baselines3 or CleanRL: from-sb3.md
  - Guides:
      - Settings and presets: settings.md
      - Python API: python.md
      - Environments: environments.md
      - Real simulators: simulators.md
      - Solvers in C and Fortran: solvers.md
      - Task files and FMUs: task-files.md
      - Networks: networks.md
      - PPO and A2C: algorithms.md
      - SAC for slow simulators: sac.md
      - Starting from your controller: base-controller.md
      - Evaluation and export: using-a-policy.md
      - Clusters: clusters.md
      - Fault tolerance: fault-tolerance.md
      - Monitoring and analysis: analysis.md
      - Gossip library: library.md
      - Troubleshooting: troubleshooting.md
  - Results:
      - Summary: results/index.md
      - Task suite: results/suite.md
      - Heuristics: results/heuristics.md
      - Time to a policy: results/time-to-policy.md
      - SAC: results/sac.md
      - Atari: results/atari.md
      - Gossip vs. all-reduce: results/gossip-vs-allreduce.md
      - Scaling: results/scaling.md
      - Speed: results/speed.md
      - Reliability: results/reliability.md
  - Reference:
      - Configuration: reference/configuration.md
      - Metrics: reference/metrics.md
      - Exit codes: reference/exit-codes.md
      - Public names: reference/library.md
      - File formats: reference/formats.md
      - Edge cases: reference/edge-cases.md
      - Compatibility and limits: compatibility.md
      - Glossary: glossary.md
  - Project:
      - Design: design.md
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
            docstring_style: google
            members_order: source
validation:
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}
  nav: {omitted_files: warn, not_found: warn}
