# A federation: its data, algorithm and nodes.
# Check it with `hierfl validate topology.yaml`. All keys: `hierfl docs topology`.
name: garden

task: classification
model: mlp

# `root` is the folder of a node's data; {name} is replaced by the node's name. The folder can differ
# between machines: --set data.root=/home/pi/data
data:
  root: data/{name}
  dataset:
    csv: {target: label}
  partition: {kind: own}
  validation: 0.1

# One bit per coordinate and step. After `edge_steps` steps the cloud averages the edges' models.
# Differential privacy (`privacy.epsilon`) needs `name: hier-signsgd`.
algorithm: {name: ef-lion, lr: 0.004, edge_steps: 10, rounds: 20}

# The result is the model of the round that was best on the held-out samples.
evaluate: {keep_best: true, prefer_best: true}

# Nodes and exported models get your code, and only the other files named here, such as a vocabulary.
include_files: []

edges:
- name: edge-1
  devices: [device-1, device-2]
