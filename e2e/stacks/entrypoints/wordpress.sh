#!/bin/bash
# Copies WordPress into an empty volume, with a configuration that reads the variables at each request.
set -eu
if [ ! -e wp-config.php ]; then
    tar -c -C /usr/src/wordpress --owner www-data --group www-data . | tar -x --no-overwrite-dir
    gosu www-data tee wp-config.php > /dev/null << 'PHP'
<?php
foreach (['DB_HOST', 'DB_NAME', 'DB_USER', 'DB_PASSWORD'] as $name) {
    define($name, getenv("WORDPRESS_$name"));
}
eval(getenv('WORDPRESS_CONFIG_EXTRA'));
$table_prefix = 'wp_';
require_once ABSPATH . 'wp-settings.php';
PHP
fi
exec "$@"
