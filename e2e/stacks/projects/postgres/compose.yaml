x-database: &database
  PGHOST: db
  PGUSER: ledger
  PGPASSWORD: secret

services:
  db:
    image: postgres:15.1
    restart: always
    shm_size: 128mb
    networks: [back]
    secrets: [db_password]
    environment:
      POSTGRES_USER: ledger
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    healthcheck:
      test: pg_isready --host localhost --username $$POSTGRES_USER
      interval: 3s
      retries: 60
    volumes:
      - data:/var/lib/postgresql/data

  migrate:
    image: postgres:15.1
    command: psql --set ON_ERROR_STOP=1 --single-transaction --file /migrations/schema.sql
    restart: on-failure
    networks: [back]
    environment: *database
    depends_on:
      db: {condition: service_healthy}
    volumes:
      - ./migrations:/migrations

  api:
    build: api
    restart: always
    networks: [front, back]
    ports: ["8002:8000"]
    environment:
      <<: *database
      PGAPPNAME: books
    depends_on:
      migrate: {condition: service_completed_successfully}

networks:
  front:
  back: {internal: true}

secrets:
  db_password: {file: ./password.txt}

volumes:
  data:
