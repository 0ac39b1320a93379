server_name: site.lan
report_stats: false
signing_key_path: /data/signing.key
macaroon_secret_key: only-for-this-test
trusted_key_servers: []

listeners:
  - {port: 8008, type: http, bind_addresses: [0.0.0.0], resources: [{names: [client]}]}
database: {name: sqlite3, args: {database: /data/homeserver.db}}

media_store_path: /data/media_store
max_upload_size: 10M
enable_authenticated_media: false

enable_registration: true
enable_registration_without_verification: true
bcrypt_rounds: 4
