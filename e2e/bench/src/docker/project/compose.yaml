# The project of `cargo benchmark docker`.
name: shop

services:
  proxy:
    image: nginx:1
    restart: always
    ports: ["8080:80"]
    # The client connects to the first host, and only the node of the service offers the port.
    deploy: {placement: {constraints: [node.hostname == host]}}
    volumes: ["./nginx.conf:/etc/nginx/conf.d/default.conf:ro"]
    depends_on:
      web: {condition: service_healthy}

  web:
    build: web
    restart: always
    healthcheck:
      test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/8000"]
      interval: 1s
      retries: 60
    depends_on:
      db: {condition: service_healthy}
      cache: {condition: service_started}

  db:
    image: postgres:15
    restart: always
    environment: {POSTGRES_PASSWORD: benchmark}
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1]
      interval: 1s
      retries: 60

  cache:
    image: redis:7
    restart: always

volumes:
  data:
