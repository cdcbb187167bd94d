# Two microcontrollers learn whether a plant needs water, each from its own readings.
#     python make_data.py
#     hierfl run topology.yaml --out runs/garden
name: garden
model: {mlp: {hidden: [8]}}
data:
  root: data/{name}
  dataset: {csv: {target: plant}}
  partition: {kind: own}
  validation: 0.2
algorithm: {lr: 0.02, batch_size: 16, edge_steps: 10, rounds: 20}
edges:
  - name: shed
    devices: [pico-1, pico-2]
    gateway: {devices: [pico-1, pico-2], heap_kb: 100}
