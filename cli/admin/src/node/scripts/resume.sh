# Starts the unit of the role $1 on a host that has its identity. With the join token $2, a deleted node joins again.
# $3 is its changed configuration, or empty. If $4 is not empty, a running unit is restarted.
umask 077
if [ -n "$3" ]; then
    # Keeps a symbolic link.
    target=$(readlink -f /etc/orlop/config.yaml)
    printf %s "$3" >"$target.partial"
    sync "$target.partial"
    mv "$target.partial" "$target"
fi
if [ -n "$2" ]; then
    mkdir -p /etc/orlop
    touch "/etc/orlop/$1.env"
    chmod 600 "/etc/orlop/$1.env"
    sed -i --follow-symlinks '/^ORLOP_TOKEN=/d' "/etc/orlop/$1.env"
    printf '\nORLOP_TOKEN=%s\n' "$2" >>"/etc/orlop/$1.env"
fi
umask 022
[ -z "$2$4" ] || systemctl restart "orlop-$1.service"
systemctl enable --now "orlop-$1.service"
