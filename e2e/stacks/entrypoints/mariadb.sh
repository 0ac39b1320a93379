#!/bin/bash
# Takes over the data directory, creates the database at the first start, and drops privileges.
set -eu
[[ $1 != -* ]] || set -- mariadbd "$@"
[ "$1" = mariadbd ] || exec "$@"

if [ "$UID" = 0 ]; then
    chown -R mysql:mysql /var/lib/mysql
    exec gosu mysql "$0" "$@"
fi

if [ ! -d /var/lib/mysql/mysql ]; then
    mariadb-install-db --datadir=/var/lib/mysql --skip-test-db --force
    "$@" --bootstrap << SQL
FLUSH PRIVILEGES;
CREATE DATABASE $MARIADB_DATABASE;
GRANT ALL ON $MARIADB_DATABASE.* TO '$MARIADB_USER'@'%' IDENTIFIED BY '$MARIADB_PASSWORD';
SQL
fi
exec "$@"
