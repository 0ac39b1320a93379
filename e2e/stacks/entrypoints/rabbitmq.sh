#!/bin/sh
# Takes over the data directory, and drops privileges. RabbitMQ names its database after the host.
set -eu
chown -R rabbitmq /var/lib/rabbitmq
exec gosu rabbitmq "$@"
