name: postcodes
app:
  path: app
  node_config: {scans: "data/{name}"}
edges:
  - {name: east, devices: [harbour]}
  - {name: west, devices: [hill]}
