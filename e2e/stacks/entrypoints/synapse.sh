#!/bin/sh
# Drops privileges without changing any owner, so the files in /data must already belong to 991.
exec gosu 991:991 python3 -m synapse.app.homeserver --config-path "${SYNAPSE_CONFIG_PATH:-/data/homeserver.yaml}"
