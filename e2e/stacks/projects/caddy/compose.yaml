services:
  caddy:
    image: caddy:2.6
    restart: unless-stopped
    ports: ["80:80", "443:443", "443:443/udp"]
    environment:
      GREETING: hello
    volumes:
      - $PWD/conf:/etc/caddy
      - $PWD/site:/srv
      - caddy_data:/data
      - caddy_config:/config

  isso:
    image: isso/isso:release
    restart: unless-stopped
    volumes:
      - ./isso:/config
      - ./db:/db

volumes:
  caddy_data:
  caddy_config:
