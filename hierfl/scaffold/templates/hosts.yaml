# The machines and their nodes. Check that the addresses are yours, here and in topology.yaml.
# `ssh` is the destination for ssh; the user must be root or may use sudo.
hosts:
- name: hub
  ssh: root@192.0.2.1
  nodes: [cloud]
- name: edge-1
  ssh: root@192.0.2.2
  nodes: [edge-1]
- name: device-1
  ssh: pi@device-1.example.org
  user: pi
  nodes: [device-1]
  data: /home/pi/data
