services:
  ldap:
    image: openldap/openldap:2.5
    hostname: directory
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    tmpfs: [/tmp]
    ulimits: {nofile: 1024}
    environment:
      LDAP_ROOT: o=example
      LDAP_ADMIN_PASSWORD: ${ADMIN_PASSWORD:?}
      LDAP_LOGLEVEL: none
    configs:
      - {source: access, target: /etc/ldap/access.conf}
    volumes:
      - ldap:/var/lib/ldap

  # Adds the root entry and exits. 68 means that the entry exists.
  seed:
    image: openldap/openldap:2.5
    depends_on: [ldap]
    command:
      - sh
      - -c
      - |
        until ldapadd -x -H ldap://ldap:1389 -D cn=admin,o=example -w ${ADMIN_PASSWORD} -f /seed.ldif || [ $$? = 68 ]; do
          sleep 1
        done
    volumes:
      - ./seed.ldif:/seed.ldif:ro

  tools:
    image: openldap/openldap:2.5
    command: sleep infinity
    init: true
    environment:
      LDAPURI: ldap://directory:1389
      ADMIN_PASSWORD:

configs:
  access: {file: ./access.conf}

volumes:
  ldap:
