# Two regions between the cloud and four edges: docs/scale.md.
#     hierfl run examples/regions.yaml
name: regions
model: mlp
data: {dataset: digits, partition: {kind: iid}}
algorithm: {edge_steps: 10, rounds: 10}
runtime: memory
edges:
  - name: north
    rounds: 4                          # rounds of its edges for each round of the cloud
    edges: [{name: a, devices: 3}, {name: b, devices: 3}]
  - name: south
    rounds: 4
    edges: [{name: c, devices: 3}, {name: d, devices: 3}]
