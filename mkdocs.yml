site_name: hierfl
site_description: Hierarchical federated learning on real machines, one bit per coordinate and step
docs_dir: docs
site_dir: build/site
exclude_docs: '*.py'
use_directory_urls: false      # links also work when the site is opened as files
hooks: [docs/mathml.py, docs/repository_pages.py]
extra_css: [site.css]
theme:
  name: material
  font: false                 # nothing is loaded from elsewhere
  features: [navigation.sections, navigation.top, content.code.copy, search.suggest]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: material/weather-sunny, name: Light}}
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            heading_level: 3
            members_order: source
            show_root_heading: true
            show_source: false
markdown_extensions: [admonition, attr_list, tables, toc, pymdownx.highlight, pymdownx.superfences]
validation: {links: {not_found: warn, anchors: warn, unrecognized_links: warn}}
nav:
  - First steps: index.md
  - Getting started:
      - Installing: installing.md
      - Sensors on Raspberry Pis: tutorial-sensors.md
      - A Flower app: tutorial-flower.md
      - A comparison for a paper: tutorial-paper.md
      - The demo in containers: tutorial-containers.md
  - Guides:
      - Flower apps: flower-apps.md
      - Flower scripts: flower-scripts.md
      - Your data: data.md
      - Forecasts: forecasts.md
      - Alarms: alarms.md
      - Your model and task: tasks.md
      - Using the model: predict.md
      - Watching a run: watching.md
      - Experiments: experiments.md
      - A Flower strategy at the cloud: strategies.md
      - Hooks: hooks.md
      - Your machines: deploy.md
      - Containers: containers.md
      - Topologies on Flower's engine: flower-engine.md
      - Raspberry Pi: raspberry-pi.md
      - Microcontrollers: micro.md
      - The C library: micro-c.md
      - Errors and reliability: reliability.md
      - Security: security.md
      - Metered links: network.md
      - Performance: performance.md
      - Scale: scale.md
      - Upgrading: upgrading.md
  - Concepts:
      - Algorithms: algorithms.md
      - Evaluation: evaluation.md
      - Recovery: recovery.md
      - Privacy: privacy.md
      - Architecture: architecture.md
  - Reference:
      - Commands: commands.md
      - Topology file: topology.md
      - Python API: api.md
      - Rules for data: data-rules.md
      - Rules for models: model-rules.md
      - Rules for machines: machine-rules.md
      - Files and metrics of a run: run-files.md
      - Rules for Flower apps: flower-app-rules.md
      - Rules for Flower scripts: flower-script-rules.md
      - What works together: conflicts.md
      - Limits of inputs: limits.md
      - Protocol of boards: micro-protocol.md
      - Results: results.md
