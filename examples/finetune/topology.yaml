# Fine-tunes a pretrained language model on Python code that stays on the devices.
#     python ../text/make_data.py
#     hierfl run topology.yaml --out runs/finetune
name: finetune
task: finetune:FineTune
data: {root: "data/{name}", partition: {kind: own}, validation: 0.01}
evaluate: {metric: perplexity, every: 5}
algorithm: {name: ef-lion, lr: 0.002, batch_size: 4, edge_steps: 5, rounds: 10}
edges:
  - {name: north, devices: [asyncio, email]}
  - {name: south, devices: [logging, xml]}
