#!/bin/bash
# Prepares /data for the user git. Then runs sshd as root and Gitea as git, until either ends.
set -eu
sed -i "s/^git:\*:1000:1000:/git:*:${USER_UID:-1000}:${USER_GID:-1000}:/" /etc/passwd
mkdir -p /data/{git,gitea/conf,ssh} /run/sshd
[ -e /data/ssh/host_key ] || ssh-keygen -q -t ed25519 -N '' -f /data/ssh/host_key

# Each variable GITEA__section__KEY replaces that key in the file, which Gitea also writes.
settings=/data/gitea/conf/app.ini
[ -e $settings ] || printf '[server]\n[database]\n[security]\n[ui]\n' > $settings
for variable in "${!GITEA__@}"; do
    read -r _ section key <<< "${variable//__/ }"
    sed -i -e "/^$key *=/d" -e "/^\[$section\]/a $key = ${!variable}" $settings
done

for directory in /data/git /data/gitea; do
    [ "$(stat -c %U $directory)" = git ] || chown -R git:git $directory
done

trap 'jobs -p | xargs -r kill; wait' EXIT
trap 'exit 0' TERM
/usr/sbin/sshd -D -e -f /dev/null -h /data/ssh/host_key &
gosu git "$@" &
wait -n
