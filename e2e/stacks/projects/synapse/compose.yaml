services:
  synapse:
    image: docker.io/matrixdotorg/synapse:v1.98.0
    restart: unless-stopped
    ports: ["8008:8008/tcp"]
    environment:
      - SYNAPSE_CONFIG_PATH=/data/homeserver.yaml
      - TZ=UTC
    volumes:
      - ./files:/data
