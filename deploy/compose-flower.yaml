# The demo's tree on Flower's engine: SuperLinks and SuperNodes, in the image of deploy/Dockerfile.
# See docs/containers.md.
#
# A parent's name means, in its own container, every address that it has; elsewhere it is where the
# parent is found. So one text serves to listen and to dial, and stands in the certificate.

x-node: &node
  image: ${HIERFL_IMAGE:-hierfl}
  restart: on-failure:10
  shm_size: 8g  # for the workers of a DataLoader; Docker's default is 64 MB
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true", "label=disable"]

services:
  cloud:
    <<: *node
    command: [flower, up, cloud, --address, "cloud:8000", --certs, /certs, --home, /state]
    environment: {FLWR_HOME: /state}
    extra_hosts: ["cloud:0.0.0.0"]
    networks: [cloud]
    volumes:
      - ../pyproject.toml:/app/pyproject.toml:ro
      - ./certs/ca.crt:/certs/ca.crt:ro
      - ./certs/cloud.crt:/certs/cloud.crt:ro
      - ./certs/cloud.key:/certs/cloud.key:ro
      - ./certs/east.pub:/certs/east.pub:ro
      - ./certs/west.pub:/certs/west.pub:ro
      - ${HIERFL_DATA:-hierfl-data}:/data:ro
      - ./certs/revoked:/certs/revoked:ro
      - cloud-state:/state

  east:
    <<: *node
    command: [flower, up, edge, --name, east, --cloud, "cloud:8000", --address, "east:8000",
              --link-address, "east:9400", --devices, "3", --certs, /certs, --home, /state]
    extra_hosts: ["east:0.0.0.0"]
    networks: [cloud, east]
    volumes:
      - ./certs/ca.crt:/certs/ca.crt:ro
      - ./certs/east.crt:/certs/east.crt:ro
      - ./certs/east.key:/certs/east.key:ro
      - ./certs/east.ssh:/certs/east.ssh:ro
      - ./certs/east-0.pub:/certs/east-0.pub:ro
      - ./certs/east-1.pub:/certs/east-1.pub:ro
      - ./certs/east-2.pub:/certs/east-2.pub:ro
      - ./certs/revoked:/certs/revoked:ro
      - east-state:/state

  east-0:
    <<: *node
    command: [flower, up, device, --name, east-0, --edge, "east:8000", --data, /data, --certs, /certs,
              --home, /state]
    networks: [east]
    volumes:
      - ./certs/ca.crt:/certs/ca.crt:ro
      - ./certs/east-0.crt:/certs/east-0.crt:ro
      - ./certs/east-0.key:/certs/east-0.key:ro
      - ./certs/east-0.ssh:/certs/east-0.ssh:ro
      - ${HIERFL_DATA:-hierfl-data}:/data:ro
      - east-0-state:/state

  east-1:
    <<: *node
    command: [flower, up, device, --name, east-1, --edge, "east:8000", --data, /data, --certs, /certs,
              --home, /state]
    networks: [east]
    volumes:
      - ./certs/ca.crt:/certs/ca.crt:ro
      - ./certs/east-1.crt:/certs/east-1.crt:ro
      - ./certs/east-1.key:/certs/east-1.key:ro
      - ./certs/east-1.ssh:/certs/east-1.ssh:ro
      - ${HIERFL_DATA:-hierfl-data}:/data:ro
      - east-1-state:/state

  east-2:
    <<: *node
    command: [flower, up, device, --name, east-2, --edge, "east:8000", --data, /data, --certs, /certs,
              --home, /state]
    networks: [east]
    volumes:
      - ./certs/ca.crt:/certs/ca.crt:ro
      - ./certs/east-2.crt:/certs/east-2.crt:ro
      - ./certs/east-2.key:/certs/east-2.key:ro
      - ./certs/east-2.ssh:/certs/east-2.ssh:ro
      - ${HIERFL_DATA:-hierfl-data}:/data:ro
      - east-2-state:/state

  west:
    <<: *node
    command: [flower, up, edge, --name, west, --cloud, "cloud:8000", --address, "west:8000",
              --link-address, "west:9400", --devices, "3", --certs, /certs, --home, /state]
    extra_hosts: ["west:0.0.0.0"]
    networks: [cloud, west]
    volumes:
      - ./certs/ca.crt:/certs/ca.crt:ro
      - ./certs/west.crt:/certs/west.crt:ro
      - ./certs/west.key:/certs/west.key:ro
      - ./certs/west.ssh:/certs/west.ssh:ro
      - ./certs/west-0.pub:/certs/west-0.pub:ro
      - ./certs/west-1.pub:/certs/west-1.pub:ro
      - ./certs/west-2.pub:/certs/west-2.pub:ro
      - ./certs/revoked:/certs/revoked:ro
      - west-state:/state

  west-0:
    <<: *node
    command: [flower, up, device, --name, west-0, --edge, "west:8000", --data, /data, --certs, /certs,
              --home, /state]
    networks: [west]
    volumes:
      - ./certs/ca.crt:/certs/ca.crt:ro
      - ./certs/west-0.crt:/certs/west-0.crt:ro
      - ./certs/west-0.key:/certs/west-0.key:ro
      - ./certs/west-0.ssh:/certs/west-0.ssh:ro
      - ${HIERFL_DATA:-hierfl-data}:/data:ro
      - west-0-state:/state

  west-1:
    <<: *node
    command: [flower, up, device, --name, west-1, --edge, "west:8000", --data, /data, --certs, /certs,
              --home, /state]
    networks: [west]
    volumes:
      - ./certs/ca.crt:/certs/ca.crt:ro
      - ./certs/west-1.crt:/certs/west-1.crt:ro
      - ./certs/west-1.key:/certs/west-1.key:ro
      - ./certs/west-1.ssh:/certs/west-1.ssh:ro
      - ${HIERFL_DATA:-hierfl-data}:/data:ro
      - west-1-state:/state

  west-2:
    <<: *node
    command: [flower, up, device, --name, west-2, --edge, "west:8000", --data, /data, --certs, /certs,
              --home, /state]
    networks: [west]
    volumes:
      - ./certs/ca.crt:/certs/ca.crt:ro
      - ./certs/west-2.crt:/certs/west-2.crt:ro
      - ./certs/west-2.key:/certs/west-2.key:ro
      - ./certs/west-2.ssh:/certs/west-2.ssh:ro
      - ${HIERFL_DATA:-hierfl-data}:/data:ro
      - west-2-state:/state

networks:
  cloud: {internal: true}
  east: {internal: true}
  west: {internal: true}

volumes:
  cloud-state: {}
  east-state: {}
  east-0-state: {}
  east-1-state: {}
  east-2-state: {}
  west-state: {}
  west-0-state: {}
  west-1-state: {}
  west-2-state: {}
  hierfl-data: {}  # empty: the image has Fashion-MNIST
