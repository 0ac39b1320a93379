# Installs the executable $1, the unit of the role $2 with the text $3, and the configuration $4, and starts the unit.
# $5 is the join token, or empty. With the recovery file $6, `backup restore` runs first, with the remaining arguments.
replace() {
    # Keeps a symbolic link.
    target=$(readlink -f "$1")
    cat >"$target.partial"
    sync "$target.partial"
    mv "$target.partial" "$target"
}
mkdir -p /etc/orlop /etc/systemd/system
if [ "$1" != /usr/local/bin/orlop ]; then
    sync "$1"
    mv -T "$1" /usr/local/bin/orlop
fi
rm -rf /usr/local/bin/.orlop-upload
# An interrupted command may have started the other role, which has not joined yet.
for role in server agent; do
    systemctl disable --now "orlop-$role.service" >/dev/null 2>&1 || true
done
if [ -e /var/lib/orlop/server.json ] || ls /var/lib/orlop-agent/nodes/*/agent.json >/dev/null 2>&1; then
    echo "the host has joined a cluster meanwhile; repeat the command"
    exit 1
fi
printf %s "$3" | replace "/etc/systemd/system/orlop-$2.service"
umask 077
printf %s "$4" | replace /etc/orlop/config.yaml
{
    grep -sv '^ORLOP_TOKEN=' "/etc/orlop/$2.env" || true
    [ -z "$5" ] || printf 'ORLOP_TOKEN=%s\n' "$5"
} | replace "/etc/orlop/$2.env"
umask 022
systemctl daemon-reload
if [ $# -gt 5 ]; then
    # In the environment, the key is neither on the disk nor visible to other users.
    (export ORLOP_INTERNAL_BACKUP_TARGET="$6" && shift 6 && exec /usr/local/bin/orlop backup restore "$@")
fi
systemctl enable --now "orlop-$2.service"
