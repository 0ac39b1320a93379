#!/bin/bash
# Writes the configuration from variables. It never runs as root, so it cannot repair any owner.
set -eu
[ "$1" = slapd ] || exec "$@"

cat > /tmp/slapd.conf << SETTINGS
include /etc/ldap/schema/core.schema
moduleload /usr/lib/ldap/back_mdb
database mdb
directory /var/lib/ldap
suffix $LDAP_ROOT
rootdn cn=admin,$LDAP_ROOT
rootpw $LDAP_ADMIN_PASSWORD
include /etc/ldap/access.conf
SETTINGS
exec "$@" -f /tmp/slapd.conf -h ldap://:1389 -d "${LDAP_LOGLEVEL:-none}"
