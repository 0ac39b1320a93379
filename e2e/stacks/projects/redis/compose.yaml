x-python: &python
  image: python:3.11
  working_dir: /code
  depends_on:
    redis_queue: {condition: service_healthy}
  volumes:
    - ./code:/code:ro

services:
  redis_queue:
    image: redis:7.0
    command: redis-server /usr/local/etc/redis/redis.conf
    healthcheck:
      test: [CMD, redis-cli, ping]
      interval: 3s
      retries: 20
    volumes:
      - ./conf:/usr/local/etc/redis

  worker:
    <<: *python
    command: rq worker --url redis://redis_queue
    restart: unless-stopped
    env_file: worker.env
    deploy: {replicas: 2}

  web:
    <<: *python
    command: gunicorn --bind 0.0.0.0:5000 letters:web
    restart: on-failure
    ports: ["5000:5000"]
