# Made by: hierfl compose examples/demo.yaml --page 127.0.0.1:8080 --stay --build .
# Paths are relative to this file. See `hierfl docs containers`.
services:
  setup:
    image: hierfl
    container_name: demo-setup
    command: [container, setup, --certs-for, /topology.yaml]
    user: root
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    network_mode: none
    volumes:
    - ./examples/demo.yaml:/topology.yaml:ro
    - cloud-state:/state:ro
    - hierfl-ca:/ca
    - cloud-certs:/certs/cloud
    - east-certs:/certs/east
    - east-0-certs:/certs/east-0
    - east-1-certs:/certs/east-1
    - east-2-certs:/certs/east-2
    - west-certs:/certs/west
    - west-0-certs:/certs/west-0
    - west-1-certs:/certs/west-1
    - west-2-certs:/certs/west-2
    working_dir: /work
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    build:
      context: .
      dockerfile: deploy/Dockerfile
    pull_policy: build
    environment:
      HIERFL_COMPOSE: '{"command": "docker run --rm -u root -v \"$$PWD:$$PWD\" -w \"$$PWD\" hierfl
        compose examples/demo.yaml --page 127.0.0.1:8080 --stay --build . > compose.yaml", "name":
        "demo", "hashes": {"name": "99e509", "nodes": "cc9bc6"}}'
  cloud:
    image: hierfl
    container_name: demo-cloud
    command: [cloud, /topology.yaml, --name, cloud, --out, /state/demo, --set, 'cloud.address=0.0.0.0:9400',
      --set, 'edges.0.address=east:9400', --set, 'edges.1.address=west:9400', --set, security.certs=/certs,
      --published-at, '127.0.0.1:8080', --page, '0.0.0.0:8080', --stay]
    restart: on-failure:10
    networks: [cloud, _page]
    volumes:
    - ./examples/demo.yaml:/topology.yaml:ro
    - cloud-certs:/certs:ro
    - cloud-state:/state
    shm_size: 8g
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    ports: ['127.0.0.1:8080:8080']
    pull_policy: never
    environment:
      HIERFL_COMPOSE: '{"name": "demo"}'
  east:
    image: hierfl
    container_name: demo-east
    command: [edge, /topology.yaml, --name, east, --state, /state, --set, 'cloud.address=cloud:9400',
      --set, 'edges.0.address=0.0.0.0:9400', --set, security.certs=/certs]
    restart: on-failure:10
    networks: [cloud, east]
    volumes:
    - ./examples/demo.yaml:/topology.yaml:ro
    - east-certs:/certs:ro
    - east-state:/state
    shm_size: 8g
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    pull_policy: never
    environment:
      HIERFL_COMPOSE: '{"name": "demo"}'
  east-0:
    image: hierfl
    container_name: demo-east-0
    command: [device, /topology.yaml, --name, east-0, --state, /state, --set, 'edges.0.address=east:9400',
      --set, security.certs=/certs]
    restart: on-failure:10
    networks: [east]
    volumes:
    - ./examples/demo.yaml:/topology.yaml:ro
    - east-0-certs:/certs:ro
    - east-0-state:/state
    shm_size: 8g
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    pull_policy: never
    environment:
      HIERFL_COMPOSE: '{"name": "demo"}'
  east-1:
    image: hierfl
    container_name: demo-east-1
    command: [device, /topology.yaml, --name, east-1, --state, /state, --set, 'edges.0.address=east:9400',
      --set, security.certs=/certs]
    restart: on-failure:10
    networks: [east]
    volumes:
    - ./examples/demo.yaml:/topology.yaml:ro
    - east-1-certs:/certs:ro
    - east-1-state:/state
    shm_size: 8g
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    pull_policy: never
    environment:
      HIERFL_COMPOSE: '{"name": "demo"}'
  east-2:
    image: hierfl
    container_name: demo-east-2
    command: [device, /topology.yaml, --name, east-2, --state, /state, --set, 'edges.0.address=east:9400',
      --set, security.certs=/certs]
    restart: on-failure:10
    networks: [east]
    volumes:
    - ./examples/demo.yaml:/topology.yaml:ro
    - east-2-certs:/certs:ro
    - east-2-state:/state
    shm_size: 8g
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    pull_policy: never
    environment:
      HIERFL_COMPOSE: '{"name": "demo"}'
  west:
    image: hierfl
    container_name: demo-west
    command: [edge, /topology.yaml, --name, west, --state, /state, --set, 'cloud.address=cloud:9400',
      --set, 'edges.1.address=0.0.0.0:9400', --set, security.certs=/certs]
    restart: on-failure:10
    networks: [cloud, west]
    volumes:
    - ./examples/demo.yaml:/topology.yaml:ro
    - west-certs:/certs:ro
    - west-state:/state
    shm_size: 8g
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    pull_policy: never
    environment:
      HIERFL_COMPOSE: '{"name": "demo"}'
  west-0:
    image: hierfl
    container_name: demo-west-0
    command: [device, /topology.yaml, --name, west-0, --state, /state, --set, 'edges.1.address=west:9400',
      --set, security.certs=/certs]
    restart: on-failure:10
    networks: [west]
    volumes:
    - ./examples/demo.yaml:/topology.yaml:ro
    - west-0-certs:/certs:ro
    - west-0-state:/state
    shm_size: 8g
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    pull_policy: never
    environment:
      HIERFL_COMPOSE: '{"name": "demo"}'
  west-1:
    image: hierfl
    container_name: demo-west-1
    command: [device, /topology.yaml, --name, west-1, --state, /state, --set, 'edges.1.address=west:9400',
      --set, security.certs=/certs]
    restart: on-failure:10
    networks: [west]
    volumes:
    - ./examples/demo.yaml:/topology.yaml:ro
    - west-1-certs:/certs:ro
    - west-1-state:/state
    shm_size: 8g
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    pull_policy: never
    environment:
      HIERFL_COMPOSE: '{"name": "demo"}'
  west-2:
    image: hierfl
    container_name: demo-west-2
    command: [device, /topology.yaml, --name, west-2, --state, /state, --set, 'edges.1.address=west:9400',
      --set, security.certs=/certs]
    restart: on-failure:10
    networks: [west]
    volumes:
    - ./examples/demo.yaml:/topology.yaml:ro
    - west-2-certs:/certs:ro
    - west-2-state:/state
    shm_size: 8g
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    pull_policy: never
    environment:
      HIERFL_COMPOSE: '{"name": "demo"}'
networks:
  cloud:
    internal: true
  _page: {}
  east:
    internal: true
  west:
    internal: true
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
  cloud-certs: {}
  east-certs: {}
  east-0-certs: {}
  east-1-certs: {}
  east-2-certs: {}
  west-certs: {}
  west-0-certs: {}
  west-1-certs: {}
  west-2-certs: {}
  hierfl-ca: {}
