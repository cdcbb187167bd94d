site_name: hierfl
site_description: Hierarchical federated learning on real machines, one bit per coordinate and step
docs_dir: docs
site_dir: build/site
exclude_docs: '*.py'
hooks: [docs/mathml.py]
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
# Pages link to files of the repository, too; tests/unit/test_documents.py checks those links.
validation: {links: {not_found: info, anchors: warn, unrecognized_links: info}}
nav:
  - Start: index.md
  - Use:
      - Topology file: topology.md
      - Your data: data.md
      - Forecasts: forecasts.md
      - Your task: tasks.md
      - Algorithms: algorithms.md
      - Results: results.md
      - Experiments and testbed: experiments.md
      - Selection, mobility, channels and attacks: hooks.md
      - Watching a run: watching.md
      - Using the trained model: predict.md
      - Alarms: alarms.md
      - Scale: scale.md
  - Machines:
      - Deploy over ssh: deploy.md
      - Containers: containers.md
      - Raspberry Pi: raspberry-pi.md
      - Microcontrollers: micro.md
      - The C library: micro-c.md
      - Protocol of boards: micro-protocol.md
  - Flower:
      - Flower's engine: flower.md
      - Flower apps: flower-apps.md
  - Run it well:
      - Errors and reliability: reliability.md
      - Security and privacy: security.md
      - Performance: performance.md
      - Upgrading: upgrading.md
  - Reference:
      - What works together: conflicts.md
      - Limits of inputs: limits.md
      - Python API: api.md
      - Architecture: architecture.md
