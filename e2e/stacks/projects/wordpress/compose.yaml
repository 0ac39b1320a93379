services:
  db:
    image: mariadb:10.11
    restart: always
    command: --max-connections=50
    environment:
      MARIADB_DATABASE: blog
      MARIADB_USER: blog
      MARIADB_PASSWORD: secret
    volumes:
      - db:/var/lib/mysql

  wordpress:
    image: wordpress:6.1-fpm
    restart: always
    depends_on: [db]
    environment:
      WORDPRESS_DB_HOST: db:3306
      WORDPRESS_DB_NAME: blog
      WORDPRESS_DB_USER: blog
      WORDPRESS_DB_PASSWORD: secret
      WORDPRESS_CONFIG_EXTRA: |
        define('WP_HOME', 'http://first.lan');
        define('WP_HTTP_BLOCK_EXTERNAL', true);
        define('DISABLE_WP_CRON', true);
    volumes:
      - wordpress:/var/www/html

  nginx:
    image: nginx:1.22
    restart: always
    depends_on: [wordpress]
    ports: ["8080:80"]
    healthcheck:
      test: curl -fsS -o /dev/null localhost/wp-login.php
      interval: 10s
    volumes:
      - wordpress:/var/www/html
      - ./nginx.conf:/etc/nginx/conf.d/default.conf

volumes:
  db:
  wordpress:
