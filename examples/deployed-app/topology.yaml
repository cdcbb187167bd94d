name: postcodes
app:
  path: app
  node_config: {scans: "data/{name}"}
cloud: {min_edges: 1}
edges:
  - {name: east, devices: [harbour]}
  - {name: west, devices: [hill]}
