# A small transformer predicts the next byte of Python code. Each device has a different package of
# the standard library.
#     python make_data.py
#     hierfl run topology.yaml --out runs/text
name: text
task: next-token
model: {transformer: {width: 32, heads: 2, layers: 1}}
data:
  root: data/{name}
  dataset: {text: {files: "**/*.py", length: 33}}   # 33 bytes: 32 inputs, and the next byte of each
  partition: {kind: own}
  validation: 0.05
evaluate: {metric: perplexity, every: 5}
algorithm: {batch_size: 16, edge_steps: 10, rounds: 60}
edges:
  - {name: north, devices: [asyncio, email, json]}
  - {name: south, devices: [logging, unittest, xml]}
