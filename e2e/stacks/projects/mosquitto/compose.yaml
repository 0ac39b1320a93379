services:
  mosquitto:
    image: eclipse-mosquitto:2.0
    restart: unless-stopped
    ports: ["1883:1883"]
    volumes:
      - ./config:/mosquitto/config
      - ./data:/mosquitto/data

  node-red:
    image: nodered/node-red:4.0
    restart: unless-stopped
    depends_on: [mosquitto]
    ports: ["1880:1880"]
    environment:
      - ROOM=kitchen
    volumes:
      - node-red-data:/data

volumes:
  node-red-data:
