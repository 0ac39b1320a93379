#!/bin/sh
# Takes over all directories, also the configuration. Mosquitto drops its privileges by itself.
chown -R mosquitto:mosquitto /mosquitto
exec "$@"
