name: postcodes
app:
  path: app
  node_config: {scans: "data/{name}"}
failover: {after: 10}
edges:
  - {name: east, devices: [harbour]}
  - {name: west, devices: [hill]}
