#!/bin/sh
# Takes over the data directory, and drops privileges.
set -eu
chown -R redis /data
exec gosu redis "$@"
