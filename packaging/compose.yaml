# A consortium of four banks on one machine, each in a container of its own that sees only its own folder:
#   podman build --format docker -f packaging/Containerfile -t p2pfl:0.13.0 .
#   podman-compose -f packaging/compose.yaml up
#   podman-compose -f packaging/compose.yaml exec bank-a p2pfl propose /peer --task digits
#   podman-compose -f packaging/compose.yaml exec bank-b p2pfl jobs /peer
# `setup` creates the folders and the charter once. The banks run the charter's own training, and then stay up for jobs.
# In a real consortium each bank runs its own container, as in docs/deploy.md.

x-bank: &bank
  image: p2pfl:0.13.0
  depends_on:
    setup:
      condition: service_completed_successfully
  restart: on-failure
  stop_grace_period: 2m
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  setup:
    image: p2pfl:0.13.0
    user: "0:0"
    entrypoint: [/bin/sh, /setup.sh]
    volumes:
      - ./compose-setup.sh:/setup.sh:ro
      - bank-a:/banks/bank-a
      - bank-b:/banks/bank-b
      - bank-c:/banks/bank-c
      - bank-d:/banks/bank-d
  bank-a:
    <<: *bank
    volumes: ["bank-a:/peer"]
  bank-b:
    <<: *bank
    volumes: ["bank-b:/peer"]
  bank-c:
    <<: *bank
    volumes: ["bank-c:/peer"]
  bank-d:
    <<: *bank
    volumes: ["bank-d:/peer"]

volumes:
  bank-a:
  bank-b:
  bank-c:
  bank-d:
