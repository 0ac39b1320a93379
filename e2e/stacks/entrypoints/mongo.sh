#!/bin/bash
# Takes over the data directories, and drops privileges. At the first start, a server on the loopback
# address creates the administrator.
set -eu
[[ $1 != -* ]] || set -- mongod "$@"
[ "$1" = mongod ] || exec "$@"

if [ "$UID" = 0 ]; then
    chown -R mongodb /data/db /data/configdb
    exec gosu mongodb "$0" "$@"
fi

if [ ! -e /data/db/WiredTiger ]; then
    mongod --fork --nojournal --bind_ip 127.0.0.1 --logpath /tmp/first-start.log
    mongo --quiet admin --eval "db.createUser({
        user: '$MONGO_INITDB_ROOT_USERNAME', pwd: '$MONGO_INITDB_ROOT_PASSWORD', roles: ['root']})"
    mongod --shutdown
fi
[[ $* == *--bind_ip* ]] || set -- "$@" --bind_ip_all
exec "$@" --auth
