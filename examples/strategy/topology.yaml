# A Flower strategy above five edges that vote, two of which send the opposite of what they learn:
#     hierfl run examples/strategy/topology.yaml
# For the default, the weighted mean, add: --set cloud.strategy=null
name: strategy
runtime: memory
model: mlp
data: {dataset: digits}
# Without drift corrections, which are means that a dishonest edge could move.
algorithm: {name: hier-signsgd, batch_size: 32, edge_steps: 15, rounds: 20}
cloud: {strategy: "watchful_median:WatchfulMedian"}
faults: {sign_flip: [d-0, d-1, d-2, e-0, e-1, e-2]}
edges:
  - {name: a, devices: 3}
  - {name: b, devices: 3}
  - {name: c, devices: 3}
  - {name: d, devices: 3}
  - {name: e, devices: 3}
