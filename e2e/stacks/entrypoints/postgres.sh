#!/bin/bash
# Takes over the data directory, and drops privileges. At the first start, a server without TCP
# creates the database. initdb refuses a directory that is not empty.
set -eu
[[ $1 != -* ]] || set -- postgres "$@"
[ "$1" = postgres ] || exec "$@"

if [ "$UID" = 0 ]; then
    export POSTGRES_PASSWORD=${POSTGRES_PASSWORD:-$(< "$POSTGRES_PASSWORD_FILE")}
    chown -R postgres "$PGDATA"
    chmod 700 "$PGDATA"
    exec gosu postgres "$0" "$@"
fi

if [ ! -e "$PGDATA/PG_VERSION" ]; then
    initdb --no-sync --username "$POSTGRES_USER" --pwfile <(echo "$POSTGRES_PASSWORD")
    pg_ctl start --options "-c listen_addresses=''"
    createdb --username "$POSTGRES_USER" "${POSTGRES_DB:-$POSTGRES_USER}"
    pg_ctl stop
    echo 'host all all all scram-sha-256' >> "$PGDATA/pg_hba.conf"
    printf "listen_addresses = '*'\njit = off\n" >> "$PGDATA/postgresql.conf"
fi
exec "$@"
