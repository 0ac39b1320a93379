# Containers that do nothing, to measure how long their start takes.
name: replicas

services:
  idle:
    image: python:3
    command: [sleep, infinity]
    restart: always
    deploy: {replicas: 30}
