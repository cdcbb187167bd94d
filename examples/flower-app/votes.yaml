# The app's Net and load_data with a vote at every step: hierfl run votes.yaml
model: digits.task:Net
data: {dataset: "digits.task:load_data", partition: {kind: own}}
algorithm: {name: hier-signsgd, batch_size: 16, edge_steps: 23, rounds: 10}
edges: [{name: east, devices: 2}, {name: west, devices: 2}]
