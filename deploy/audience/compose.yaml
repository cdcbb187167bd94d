# Made by: hierfl compose ../../examples/audience.yaml --page 127.0.0.1:8081 --stay --build ../..
# Paths are relative to this file. See `hierfl docs containers`.
# `least` leaves east-3 out of the start; `docker compose up -d NAME` adds one.
services:
  setup:
    image: hierfl
    container_name: audience-setup
    command: [container, setup, --certs-for, /topology.yaml]
    user: root
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    network_mode: none
    volumes:
    - ../../examples/audience.yaml:/topology.yaml:ro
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
    - east-3-certs:/certs/east-3
    working_dir: /work
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    pull_policy: build
    environment:
      HIERFL_COMPOSE: '{"command": "docker run --rm -u root -v \"$$PWD/../..:$$PWD/../..\" -w \"$$PWD\"
        hierfl compose ../../examples/audience.yaml --page 127.0.0.1:8081 --stay --build ../.. > compose.yaml",
        "name": "audience", "has_later_nodes": true, "hashes": {"name": "40301f", "nodes": "60c693",
        "links": "5682a3"}}'
  cloud:
    image: hierfl
    container_name: audience-cloud
    command: [cloud, /topology.yaml, --name, cloud, --out, /state/audience, --set, 'cloud.address=0.0.0.0:9400',
      --set, 'edges.0.address=east:9400', --set, 'edges.1.address=west:9400', --set, security.certs=/certs,
      --published-at, '127.0.0.1:8081', --page, '0.0.0.0:8081', --stay]
    restart: on-failure:10
    networks: [cloud, _page]
    volumes:
    - ../../examples/audience.yaml:/topology.yaml:ro
    - cloud-certs:/certs:ro
    - cloud-state:/state
    shm_size: 8g
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    ports: ['127.0.0.1:8081:8081']
    pull_policy: never
    environment:
      HIERFL_COMPOSE: '{"name": "audience", "has_later_nodes": true}'
  east:
    image: hierfl
    container_name: audience-east
    command: [edge, /topology.yaml, --name, east, --state, /state, --set, 'cloud.address=cloud:9400',
      --set, 'edges.0.address=0.0.0.0:9400', --set, security.certs=/certs]
    restart: on-failure:10
    networks: [cloud, east]
    volumes:
    - ../../examples/audience.yaml:/topology.yaml:ro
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
      HIERFL_COMPOSE: '{"name": "audience", "has_later_nodes": true}'
  east-0:
    image: hierfl
    container_name: audience-east-0
    command: [device, /topology.yaml, --name, east-0, --state, /state, --set, 'edges.0.address=east:9400',
      --set, 'edges.1.address=west:9400', --set, security.certs=/certs]
    restart: on-failure:10
    networks: [east, west]
    volumes:
    - ../../examples/audience.yaml:/topology.yaml:ro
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
      HIERFL_COMPOSE: '{"name": "audience", "has_later_nodes": true}'
  east-1:
    image: hierfl
    container_name: audience-east-1
    command: [device, /topology.yaml, --name, east-1, --state, /state, --set, 'edges.0.address=east:9400',
      --set, 'edges.1.address=west:9400', --set, security.certs=/certs]
    restart: on-failure:10
    networks: [east, west]
    volumes:
    - ../../examples/audience.yaml:/topology.yaml:ro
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
      HIERFL_COMPOSE: '{"name": "audience", "has_later_nodes": true}'
  east-2:
    image: hierfl
    container_name: audience-east-2
    command: [device, /topology.yaml, --name, east-2, --state, /state, --set, 'edges.0.address=east:9400',
      --set, 'edges.1.address=west:9400', --set, security.certs=/certs]
    restart: on-failure:10
    networks: [east, west]
    volumes:
    - ../../examples/audience.yaml:/topology.yaml:ro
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
      HIERFL_COMPOSE: '{"name": "audience", "has_later_nodes": true}'
  west:
    image: hierfl
    container_name: audience-west
    command: [edge, /topology.yaml, --name, west, --state, /state, --set, 'cloud.address=cloud:9400',
      --set, 'edges.1.address=0.0.0.0:9400', --set, security.certs=/certs]
    restart: on-failure:10
    networks: [cloud, west]
    volumes:
    - ../../examples/audience.yaml:/topology.yaml:ro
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
      HIERFL_COMPOSE: '{"name": "audience", "has_later_nodes": true}'
  west-0:
    image: hierfl
    container_name: audience-west-0
    command: [device, /topology.yaml, --name, west-0, --state, /state, --set, 'edges.1.address=west:9400',
      --set, 'edges.0.address=east:9400', --set, security.certs=/certs]
    restart: on-failure:10
    networks: [west, east]
    volumes:
    - ../../examples/audience.yaml:/topology.yaml:ro
    - west-0-certs:/certs:ro
    - west-0-state:/state
    shm_size: 8g
    environment:
      HIERFL_UPLINK: '*'
      HIERFL_COMPOSE: '{"name": "audience", "has_later_nodes": true}'
    user: root
    entrypoint: [hierfl, container, start, --up, 100mbit, --]
    cap_add: [NET_ADMIN, SETGID, SETUID]
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    pull_policy: never
  west-1:
    image: hierfl
    container_name: audience-west-1
    command: [device, /topology.yaml, --name, west-1, --state, /state, --set, 'edges.1.address=west:9400',
      --set, 'edges.0.address=east:9400', --set, security.certs=/certs]
    restart: on-failure:10
    networks: [west, east]
    volumes:
    - ../../examples/audience.yaml:/topology.yaml:ro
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
      HIERFL_COMPOSE: '{"name": "audience", "has_later_nodes": true}'
  west-2:
    image: hierfl
    container_name: audience-west-2
    command: [device, /topology.yaml, --name, west-2, --state, /state, --set, 'edges.1.address=west:9400',
      --set, 'edges.0.address=east:9400', --set, security.certs=/certs]
    restart: on-failure:10
    networks: [west, east]
    volumes:
    - ../../examples/audience.yaml:/topology.yaml:ro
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
      HIERFL_COMPOSE: '{"name": "audience", "has_later_nodes": true}'
  east-3:
    image: hierfl
    container_name: audience-east-3
    command: [device, /topology.yaml, --name, east-3, --state, /state, --set, 'edges.0.address=east:9400',
      --set, 'edges.1.address=west:9400', --set, security.certs=/certs]
    restart: on-failure:10
    networks: [east, west]
    volumes:
    - ../../examples/audience.yaml:/topology.yaml:ro
    - east-3-certs:/certs:ro
    - east-3-state:/state
    shm_size: 8g
    profiles: [later]
    depends_on:
      setup:
        condition: service_completed_successfully
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true', label=disable]
    pull_policy: never
    environment:
      HIERFL_COMPOSE: '{"name": "audience", "has_later_nodes": true}'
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
  east-3-state: {}
  cloud-certs: {}
  east-certs: {}
  east-0-certs: {}
  east-1-certs: {}
  east-2-certs: {}
  west-certs: {}
  west-0-certs: {}
  west-1-certs: {}
  west-2-certs: {}
  east-3-certs: {}
  hierfl-ca: {}
