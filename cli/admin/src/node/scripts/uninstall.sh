# Removes the role $1 with the data directory $2, and leaves the configuration $3. Prints the paths that are left.
# Only what is known to be disposable is deleted: local volumes, backups and manifests stay.
# With $4, the local volumes move to that folder of the data directory, where no later node uses them.
data=$(readlink -f "$2")
output=$(systemctl disable --now "orlop-$1.service" 2>&1) || { echo "$output"; exit 1; }
if ! flock -n "$data/lock" true; then
    echo "a server that systemd has not started is running in $data; stop it"
    exit 1
fi
# The agent of an external kubelet writes this file. Only the pods of DaemonSets are left after the drain.
if [ -e /etc/cni/net.d/00-orlop.conflist ]; then
    output=$(systemctl disable --now orlop-kubelet.service 2>&1) || echo "stop the kubelet yourself: $output"
    for task in $(ctr --namespace k8s.io tasks list --quiet); do
        ctr --namespace k8s.io tasks kill --signal SIGKILL "$task" || true
    done
    rm -f /etc/systemd/system/orlop-kubelet.service /usr/lib/cni/orlop /opt/cni/bin/orlop /etc/cni/net.d/00-orlop.conflist
fi
if [ -d "$data/nodes" ]; then
    # A server that was removed has exited by itself, and its agent may still be stopping. `reset` reports one that runs on.
    for lock in "$data"/nodes/*/agent.lock; do
        [ ! -e "$lock" ] || flock -w 30 "$lock" true || true
    done
    output=$(orlop reset --data-dir "$2" 2>&1) || { echo "$output"; exit 1; }
    echo "$output" | grep -v '^removed node ' || true
fi
cd "$data"
rm -rf --one-file-system store images upgrade kubeconfig addresses.json agent.enabled lock
for node in nodes/*/; do
    [ -d "$node" ] || continue
    find "$node" -mindepth 1 -maxdepth 1 ! -name local-volumes ! -name local-snapshots \
        -exec rm -rf --one-file-system {} +
done
[ ! -d nodes ] || find nodes -maxdepth 2 -type d -empty -delete
if [ -n "${4:-}" ]; then
    # The folders stay, because they can be links or mount points.
    for file in nodes/*/local-volumes/* nodes/*/local-snapshots/*; do
        [ -e "$file" ] || continue
        (umask 077 && mkdir -p "$4/${file%/*}")
        mv "$file" "$4/$file"
    done
fi
# Last, because these identify the host when the command is repeated.
rm -rf server.json pki restore-abandoned
cd /
rmdir "$data/manifests" "$2" 2>/dev/null || true
rm -rf "/etc/systemd/system/orlop-$1.service" /usr/local/bin/orlop /usr/local/bin/.orlop-upload
rm -rf "/usr/local/bin/.orlop-$1-upgrade"
if [ -n "$3" ]; then printf %s "$3" >/etc/orlop/config.yaml; else rm -f /etc/orlop/config.yaml; fi
[ -s "/etc/orlop/$1.env" ] || rm -f "/etc/orlop/$1.env"
rm -f /etc/orlop/mounts
rmdir /etc/orlop 2>/dev/null || true
systemctl daemon-reload
for path in "$2"/* "$2"/.[!.]* /etc/orlop/* /etc/systemd/system/orlop-* /usr/local/bin/.orlop-* \
    /usr/bin/orlop /var/log/pods/* /var/log/pod-archive; do
    [ ! -e "$path" ] || du -sh "$path" | awk -F '\t' '{ print "left on the host: " $2 " (" $1 ")" }'
done
