# Prints what `HostFacts` needs, as lines KEY=VALUE. Changes nothing.
set +e
exec 2>/dev/null
# Each line of a file is a value of the key.
lines() { [ ! -f "$2" ] || awk -v key="$1" '{ print key "=" $0 }' "$2"; }
free_kib() {
    directory=$2
    while [ ! -d "$directory" ]; do directory=$(dirname "$directory"); done
    df -Pk "$directory/" | awk -v key="$1" 'NR == 2 { print key "=" $4 }'
}
echo "system=$(uname -s)"
echo "machine=$(uname -m)"
echo "hostname=$(uname -n)"
lines machine-id /etc/machine-id
[ -d /run/systemd/system ] && command -v systemctl >/dev/null && echo systemd=yes
free_kib free-bin /usr/local/bin
free_kib free-server /var/lib/orlop
free_kib free-agent /var/lib/orlop-agent
[ -x /usr/local/bin/orlop ] && echo "digest=$(sha256sum </usr/local/bin/orlop | cut -c 1-64)"
cat /proc/net/tcp /proc/net/tcp6 | awk '$4 == "0A" { sub(".*:", "", $2); print "listening=" $2 }'
cat /proc/net/udp /proc/net/udp6 | awk '$4 == "07" { sub(".*:", "", $2); print "listening-udp=" $2 }'
# Addresses and routes with their devices, except Orlop's. The limit is for routers with a full BGP table.
ip -o route show table all | head -n 10000 | awk '{
    destination = $1 == "local" ? $2 : $1
    device = ""
    for (i = 1; i < NF; i++) if ($i == "dev") device = $(i + 1)
    if (destination ~ /[.:]/ && device !~ /^orlop/) print "network=" destination " " device
}'
# Source addresses towards the internet. No packet is sent.
for target in 1.0.0.0 2000::1; do
    ip -o route get "$target" | sed -n 's/.* src \([^ ]*\).*/default-address=\1/p'
done
lines config /etc/orlop/config.yaml
grep -qs '^ORLOP_JOIN=.*[a-z]' /etc/orlop/server.env /etc/orlop/agent.env && echo join-flags=yes
! mountpoint -q /var/lib/orlop-agent && ! mountpoint -q /var/lib/orlop &&
    { [ ! -L /var/lib/orlop ] || [ "$(stat -Lc %d /var/lib/orlop)" = "$(stat -Lc %d /var/lib/orlop-agent)" ]; } &&
    [ -z "$(ls -A /var/lib/orlop)" ] && echo agent-movable=yes
lines server /var/lib/orlop/server.json
lines server-ca /var/lib/orlop/pki/ca.crt
for role in server:/var/lib/orlop agent:/var/lib/orlop-agent; do
    for file in "${role#*:}"/nodes/*/agent.json; do
        [ -f "$file" ] || continue
        echo "${role%%:*}-node=$(basename "${file%/*}")"
        lines "${role%%:*}-node-ca" "${file%/*}/ca.crt"
        lines "${role%%:*}-node-certificate" "${file%/*}/agent.crt"
    done
done
true
